# The Service for clients, which routes to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ringkv.name" . }}
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
    app.kubernetes.io/component: clients
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: { {{ include "ringkv.selector" . }} }
  ports:
    - { name: client, port: 7400, targetPort: client }
    {{- if .Values.redis.enabled }}
    - { name: redis, port: {{ .Values.redis.port }}, targetPort: redis }
    {{- end }}
---
# Allows one disruption at a time across all zones: each partition has three replicas and needs two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ringkv.name" . }}
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { {{ include "ringkv.selector" . }} } }
