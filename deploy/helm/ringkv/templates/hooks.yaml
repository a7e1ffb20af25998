{{- $name := include "ringkv.name" . }}
{{- $cleanUp := "before-hook-creation,hook-succeeded" }}
{{- $hookAccount := printf "%s-hooks" $name }}
{{- $annotations := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" $cleanUp }}
# The release's own account does not exist yet, or does not cover new nodes.
{{ include "ringkv.account" (dict "root" . "account" $hookAccount "annotations" $annotations) }}

{{- $prepare := list "prepare" }}
{{- with .Values.drain }}
{{- $prepare = append $prepare (printf "--drain=%s" (join "," .)) }}
{{- end }}
{{- $converge := list "converge" (printf "--revision=%s" (include "ringkv.revision" .)) }}
{{- if .Values.podMonitor.enabled }}
{{- $converge = append $converge "--metrics-token" }}
{{- end }}
{{- /* A rollback runs the hook of the revision that it returns to, whose values cannot name later nodes. */}}
{{- $hooks := list
  (dict "events" "pre-install,pre-upgrade" "account" $hookAccount "args" $prepare)
  (dict "events" "pre-rollback" "account" $hookAccount "args" (list "prepare" "--drain-any"))
  (dict "events" "post-install,post-upgrade,post-rollback" "account" (printf "%s-jobs" $name) "args" $converge) }}
{{- range $hooks }}
---
# All hooks share one name, so that each ends a predecessor that Helm has stopped waiting for.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-hook
  labels:
    {{- include "ringkv.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-delete-policy: {{ $cleanUp }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "ringkv.jobSpec" (dict "root" $ "account" .account "args" .args) | nindent 2 }}
{{- end }}
