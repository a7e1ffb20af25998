{{- $name := include "ringkv.name" . }}
{{- $revision := include "ringkv.revision" . }}
{{- range $zone, $spec := .Values.zones }}
{{- $count := int ($spec.nodes | default $.Values.nodesPerZone) }}
---
# DNS names for the nodes of one zone. Includes unready pods, because nodes need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $zone }}
  labels:
    {{- include "ringkv.labels" $ | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { {{ include "ringkv.selector" $ }}, ringkv.example/zone: {{ quote $zone }} }
  ports:
    - { name: peer, port: 7401 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ $zone }}
  labels:
    {{- include "ringkv.labels" $ | nindent 4 }}
spec:
  serviceName: {{ $name }}-{{ $zone }}
  replicas: {{ $count }}
  # Pods are not ready until the cluster is created, so they must start in parallel.
  podManagementPolicy: Parallel
  # A rolling update would restart nodes in all zones at once. A Job restarts them one at a time.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { {{ include "ringkv.selector" $ }}, ringkv.example/zone: {{ quote $zone }} }
  template:
    metadata:
      labels:
        {{- include "ringkv.labels" $ | nindent 8 }}
        {{- include "ringkv.selector" $ | nindent 8 }}
        app.kubernetes.io/component: node
        ringkv.example/zone: {{ quote $zone }}
      annotations: {{ merge (dict "ringkv.example/revision" $revision) $.Values.podAnnotations | toJson }}
    spec:
      {{- include "ringkv.nodePod" (dict "root" $ "zone" $zone) | nindent 6 }}
      volumes:
        # One directory for each node. The Secrets are optional, so that a missing one stops only its own node.
        - name: credentials
          projected:
            defaultMode: 0440
            sources:
              {{- range $ordinal := until $count }}
              {{- $node := printf "%s-%s-%d" $name $zone $ordinal }}
              - secret:
                  name: {{ $node }}-tls
                  optional: true
                  items:
                    - { key: ca.crt, path: {{ $node }}/ca.crt }
                    - { key: tls.crt, path: {{ $node }}/node.crt }
                    - { key: tls.key, path: {{ $node }}/node.key }
              {{- end }}
              - secret:
                  name: {{ $name }}-admin
                  optional: true
                  items:
                    {{- range $ordinal := until $count }}
                    - { key: admin.token.sha256, path: {{ $name }}-{{ $zone }}-{{ $ordinal }}/admin.token.sha256 }
                    {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ quote $.Values.persistence.size }} } }
{{- end }}
