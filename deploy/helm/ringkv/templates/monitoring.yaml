{{- $name := include "ringkv.name" . }}
{{- if .Values.podMonitor.enabled }}
{{- $node := include "ringkv.nodes" . | fromJsonArray | first }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (include "ringkv.labels" . | fromYaml) .Values.podMonitor.labels | toJson }}
spec:
  selector: { matchLabels: { {{ include "ringkv.selector" . }} } }
  podMetricsEndpoints:
    - port: client
      scheme: https
      interval: 30s
      authorization:
        credentials: { name: {{ $name }}-metrics, key: token }
      tlsConfig:
        serverName: {{ $name }}
        ca: { secret: { name: {{ $node.name }}-tls, key: ca.crt } }
      # The alerts identify a cluster by `job` and `cluster`. A pod keeps its name, but not its address.
      relabelings:
        - { targetLabel: job, replacement: ringkv }
        - { targetLabel: cluster, replacement: "{{ .Release.Namespace }}/{{ $name }}" }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- if .Values.alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ merge (include "ringkv.labels" . | fromYaml) .Values.alerts.labels | toJson }}
spec:
  {{- .Files.Get "alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
