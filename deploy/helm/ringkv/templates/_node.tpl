{{/* The pod of a zone's nodes, without the volume of their credentials. Takes root and zone. */}}
{{- define "ringkv.nodePod" -}}
{{- $ := .root -}}
{{- $zone := .zone -}}
{{- $name := include "ringkv.name" $ -}}
{{- $topologyZone := (index $.Values.zones $zone).topologyZone -}}
{{- $seeds := list -}}
{{- range $other, $_ := $.Values.zones -}}
{{- $seeds = append $seeds (printf "%s-%s-0.%s-%s:7401" $name $other $name $other) -}}
{{- end -}}
{{ include "ringkv.podSpec" $ }}
automountServiceAccountToken: false
{{- with $.Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
# After the preStop pause, a node hands over its leaderships, which takes up to ten seconds.
terminationGracePeriodSeconds: 30
{{- $selector := deepCopy $.Values.nodeSelector }}
{{- if $topologyZone }}
{{- $_ := set $selector $.Values.topologyKey $topologyZone }}
{{- end }}
nodeSelector: {{ toJson $selector }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 10
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: { matchLabels: { {{ include "ringkv.selector" $ }} } }
    {{- if not $topologyZone }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: {{ quote $.Values.topologyKey }}
        labelSelector:
          matchLabels: { {{ include "ringkv.selector" $ }} }
          matchExpressions: [{ key: ringkv.example/zone, operator: NotIn, values: [{{ quote $zone }}] }]
  podAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: {{ quote $.Values.topologyKey }}
          labelSelector:
            matchLabels: { {{ include "ringkv.selector" $ }}, ringkv.example/zone: {{ quote $zone }} }
    {{- end }}
containers:
  - name: kvnode
    {{- include "ringkv.image" $ | nindent 4 }}
    args:
      - --name=$(POD)
      - --zone={{ $zone }}
      - --data-dir=/data
      - --credentials=/credentials/$(POD)
      - --rejoin
      - --client-addr=[::]:7400
      - --peer-addr=[::]:7401
      {{- if $.Values.redis.enabled }}
      - --redis-addr=[::]:6379
      {{- end }}
      - --advertise-client-addr=$(POD).{{ $name }}-{{ $zone }}.{{ $.Release.Namespace }}.svc:7400
      - --advertise-peer-addr=$(POD).{{ $name }}-{{ $zone }}:7401
      - --seeds={{ join "," $seeds }}
      - --host-names={{ include "ringkv.hostNames" $ }}
    env:
      - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      {{- if not (hasKey $.Values.config "cpus") }}
      # Without a CPU limit, the node would size itself for all CPUs of the host. Rounded up.
      - { name: KVNODE_CPUS, valueFrom: { resourceFieldRef: { resource: requests.cpu, divisor: "1" } } }
      {{- end }}
      {{- range $key, $value := $.Values.config }}
      {{- $text := kindIs "slice" $value | ternary (join "," $value) (kindIs "string" $value | ternary $value (toJson $value)) }}
      - { name: {{ printf "KVNODE_%s" $key | upper | quote }}, value: {{ replace "$" "$$" $text | quote }} }
      {{- end }}
    ports:
      - { name: client, containerPort: 7400 }
      - { name: peer, containerPort: 7401 }
      {{- if $.Values.redis.enabled }}
      - { name: redis, containerPort: 6379 }
      {{- end }}
    # Keeps serving until every kube-proxy has removed the pod from the Service.
    lifecycle:
      preStop: { sleep: { seconds: 5 } }
    # A starting node replays its log, and waits while its disk is full. Restarting it would not help.
    startupProbe:
      httpGet: { path: /livez, port: client, scheme: HTTPS }
      periodSeconds: 2
      failureThreshold: 1800
    livenessProbe:
      httpGet: { path: /livez, port: client, scheme: HTTPS }
      periodSeconds: 10
      timeoutSeconds: 5
      failureThreshold: 6
    readinessProbe:
      httpGet: { path: /readyz, port: client, scheme: HTTPS }
      periodSeconds: 2
      timeoutSeconds: 2
      failureThreshold: 2
    resources: {{ toJson $.Values.resources }}
    volumeMounts:
      - { name: data, mountPath: /data }
      - { name: credentials, mountPath: /credentials, readOnly: true }
{{- end }}

{{/* Changes when the pods must restart. The number of nodes does not affect it. */}}
{{- define "ringkv.revision" -}}
{{- $text := toJson .Values.podAnnotations -}}
{{- range $zone, $_ := .Values.zones -}}
{{- $text = cat $text (include "ringkv.nodePod" (dict "root" $ "zone" $zone) | fromYaml | toJson) -}}
{{- end -}}
{{ sha256sum $text | trunc 16 }}
{{- end }}
