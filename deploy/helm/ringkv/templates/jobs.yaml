{{- $name := include "ringkv.name" . }}
{{- $account := printf "%s-jobs" $name }}
{{ include "ringkv.account" (dict "root" . "account" $account "annotations" dict) }}
{{- if .Release.IsInstall }}
{{- $spec := include "ringkv.jobSpec" (dict "root" . "account" $account "args" (list "create")) }}
---
# Not a hook: with --wait, a hook would wait for the pods, which are not ready until the cluster exists.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-create-{{ sha256sum $spec | trunc 6 }}
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
{{- if not .Values.certManager.enabled }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-renew
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  schedule: "41 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      {{- include "ringkv.jobSpec" (dict "root" . "account" $account "args" (list "renew")) | nindent 6 }}
{{- end }}
