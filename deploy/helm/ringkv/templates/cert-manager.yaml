{{- if .Values.certManager.enabled }}
{{- $name := include "ringkv.name" . }}
{{- $issuer := .Values.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" $name "kind" "Issuer" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
  # cert-manager can be set to delete a Secret together with its Certificate.
  annotations: { helm.sh/resource-policy: keep }
spec:
  secretName: {{ $name }}-ca
  isCA: true
  commonName: {{ $name }} CA
  duration: 87600h
  # The CA must outlive every certificate that it has issued before its renewal.
  renewBefore: 17520h
  # Nodes and clients trust a renewed CA only if it keeps its key.
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-root, kind: Issuer }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels:
    {{- include "ringkv.labels" . | nindent 4 }}
spec:
  ca: { secretName: {{ $name }}-ca }
{{- end }}
{{- $dnsNames := list "node.ringkv" "localhost" }}
{{- $addresses := list "127.0.0.1" }}
{{- range include "ringkv.hostNames" . | splitList "," }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $dnsNames = append $dnsNames . }}
{{- end }}
{{- end }}
{{- range include "ringkv.nodes" . | fromJsonArray }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .name }}
  labels:
    {{- include "ringkv.labels" $ | nindent 4 }}
spec:
  secretName: {{ .name }}-tls
  commonName: {{ .name }}
  duration: {{ quote $.Values.certManager.duration }}
  dnsNames: {{ prepend $dnsNames (printf "%s.%s.%s.svc" .name .set $.Release.Namespace) | toJson }}
  ipAddresses: {{ toJson $addresses }}
  uris: ["ringkv://node/{{ .name }}"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
  issuerRef: {{ toJson $issuer }}
{{- end }}
{{- end }}
