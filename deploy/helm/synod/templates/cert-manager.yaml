{{- /* Asks cert-manager for the certificates. Nothing here is random or looked up, so it suits Argo CD and Flux. */}}
{{- if and (include "synod.hasCertManager" .) (not .Values.tls.existingSecret) }}
{{- $name := include "synod.name" . }}
{{- $suffix := printf ".%s.synod.internal" $name }}
{{- $issuer := .Values.tls.certManager.issuerRef | default (dict "kind" "Issuer" "name" (print $name "-ca")) }}

{{- if not .Values.tls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "synod.metadata" (list . "-self-signed") | nindent 2 }}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "synod.metadata" (list . "-ca") | nindent 2 }}
spec:
  secretName: {{ $name }}-ca-cert
  isCA: true
  commonName: Synod {{ $name }}
  duration: 87600h
  # A renewed CA with a new key wouldn't accept the certificates in use.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "synod.metadata" (list . "-ca") | nindent 2 }}
spec: {ca: {secretName: {{ $name }}-ca-cert}}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "synod.metadata" (list . "-server") | nindent 2 }}
spec:
  secretName: {{ include "synod.tlsSecret" . }}
  {{- include "synod.certificateTerms" $issuer | nindent 2 }}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{ concat (list (print "gateway" $suffix) "localhost") (include "synod.hosts" . | splitList " ") | toJson }}
  ipAddresses: [127.0.0.1]

{{- range include "synod.users" . | splitList " " | compact }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "synod.metadata" (list $ (print "-user-" .)) | nindent 2 }}
spec:
  secretName: {{ $name }}-user-{{ . }}-cert
  {{- include "synod.certificateTerms" $issuer | nindent 2 }}
  usages: [digital signature, client auth]
  dnsNames:
    - {{ . }}.client{{ $suffix }}
    {{- if $.Values.tls.certManager.issuerRef }}
    # By this name, a cluster with the same name in another namespace refuses the certificate.
    - user-of.{{ include "synod.domain" $ }}
    {{- end }}
{{- end }}
{{- end }}

{{- define "synod.certificateTerms" -}}
issuerRef: {{ toJson . }}
privateKey: {algorithm: ECDSA}
# cert-manager renews after two thirds of this time, long before Synod warns of the last 30 days.
duration: 8760h
{{- end }}
