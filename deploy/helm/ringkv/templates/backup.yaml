{{- if .Values.backup.enabled }}
{{- $name := include "ringkv.name" . }}
{{- $backup := .Values.backup }}
{{- $target := required "set backup.target" $backup.target }}
{{- $isOnClaim := and $backup.claimName (hasPrefix "/backups/" (printf "%s/" (clean $target))) }}
{{- if not (or $isOnClaim (hasPrefix "s3://" $target)) }}
{{- fail "backup.target must begin with s3://, or with /backups if you set backup.claimName" }}
{{- end }}
{{- $node := include "ringkv.nodes" . | fromJsonArray | first }}
{{- $common := list $target }}
{{- if $backup.keySecret }}
{{- $common = append $common "--key-file=/secrets/backup.key" }}
{{- end }}
{{- $create := dict "root" . "name" "create" "args" $common }}
{{- $prune := dict "root" . "name" "prune" "args" (concat $common $backup.keep (list "--yes")) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            {{- include "ringkv.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "ringkv.podSpec" . | nindent 10 }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          automountServiceAccountToken: false
          restartPolicy: Never
          {{- if $backup.keep }}
          # Old backups are deleted only after a new one has succeeded.
          initContainers:
            {{- include "ringkv.backupContainer" $create | nindent 12 }}
          {{- end }}
          containers:
            {{- include "ringkv.backupContainer" (empty $backup.keep | ternary $create $prune) | nindent 12 }}
          volumes:
            - name: secrets
              projected:
                defaultMode: 0440
                sources:
                  - secret: { name: {{ $node.name }}-tls, items: [{ key: ca.crt, path: ca.crt }] }
                  - secret:
                      name: {{ $backup.tokenSecret | default (printf "%s-admin" $name) | quote }}
                      items: [{ key: {{ empty $backup.tokenSecret | ternary "admin.token" "token" }}, path: token }]
                  {{- with $backup.keySecret }}
                  - secret: { name: {{ quote . }}, items: [{ key: backup.key, path: backup.key }] }
                  {{- end }}
            # Needs space to sort a partition.
            - { name: tmp, emptyDir: {} }
            {{- with $backup.claimName }}
            - { name: backups, persistentVolumeClaim: { claimName: {{ quote . }} } }
            {{- end }}
{{- end }}

{{- define "ringkv.backupContainer" -}}
{{- $ := .root -}}
- name: {{ .name }}
  {{- include "ringkv.image" $ | nindent 2 }}
  command: [kvctl, backup, {{ .name }}]
  args: {{ toJson .args }}
  env:
    - { name: KVCTL_ENDPOINTS, value: "https://{{ include "ringkv.name" $ }}:7400" }
    - { name: KVCTL_CA, value: /secrets/ca.crt }
    - { name: KVCTL_TOKEN_FILE, value: /secrets/token }
  {{- with $.Values.backup.envSecret }}
  envFrom: [{ secretRef: { name: {{ quote . }} } }]
  {{- end }}
  resources: {{ toJson $.Values.backup.resources }}
  volumeMounts:
    - { name: secrets, mountPath: /secrets, readOnly: true }
    - { name: tmp, mountPath: /tmp }
    {{- if $.Values.backup.claimName }}
    - { name: backups, mountPath: /backups }
    {{- end }}
{{- end }}
