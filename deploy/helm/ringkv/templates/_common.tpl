{{/* The name that all objects and nodes begin with. Pod names must leave room for a zone and a hash. */}}
{{- define "ringkv.name" -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,36}[a-z0-9])?$" .Release.Name) -}}
{{- fail "the release name must start with a letter, and have at most 38 letters, digits and hyphens" -}}
{{- end -}}
{{ .Release.Name }}
{{- end }}

{{- define "ringkv.labels" -}}
app.kubernetes.io/name: ringkv
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Selects the nodes' pods, and no Job's. kvctl finds them by this label. */}}
{{- define "ringkv.selector" -}}
ringkv.example/cluster: {{ include "ringkv.name" . }}
{{- end }}

{{- define "ringkv.image" -}}
image: {{ printf "%s:%v" (required "set image.repository" .Values.image.repository) (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* What the pods of nodes and Jobs have in common. It satisfies restricted Pod Security. */}}
{{- define "ringkv.podSpec" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- $context = mergeOverwrite $context (.Values.podSecurityContext | default dict) -}}
{{- if or .Values.assignedUserIds (.Capabilities.APIVersions.Has "security.openshift.io/v1") -}}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" -}}
{{- end -}}
securityContext: {{ toJson $context }}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* All nodes, as a JSON array of names and zones. */}}
{{- define "ringkv.nodes" -}}
{{- $nodes := list -}}
{{- range $zone, $spec := .Values.zones -}}
{{- range $ordinal := until (int ($spec.nodes | default $.Values.nodesPerZone)) -}}
{{- $set := printf "%s-%s" (include "ringkv.name" $) $zone -}}
{{- $nodes = append $nodes (dict "name" (printf "%s-%d" $set $ordinal) "zone" $zone "set" $set) -}}
{{- end -}}
{{- end -}}
{{ toJson $nodes }}
{{- end }}

{{/* The names by which clients reach any node, separated by commas. */}}
{{- define "ringkv.hostNames" -}}
{{- $name := include "ringkv.name" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $names := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
{{ concat $names .Values.hostNames | join "," }}
{{- end }}
