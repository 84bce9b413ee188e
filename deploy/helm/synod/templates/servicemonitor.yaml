{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "synod.name" . }}
{{- if and .Values.tls.existingSecret (not .Values.serviceMonitor.existingSecret) }}
{{- fail "with tls.existingSecret, set serviceMonitor.existingSecret to a Secret with ca.pem and a user's client.pem" }}
{{- end }}
{{- $secret := .Values.serviceMonitor.existingSecret | default (print $name "-user-prometheus") | quote }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (include "synod.labels" . | fromYaml) (.Values.serviceMonitor.labels | default dict) | toJson }}
spec:
  selector:
    matchLabels: {{- include "synod.selector" . | nindent 6 }}
  endpoints:
    - port: synod
      scheme: https
      tlsConfig:
        serverName: metrics.{{ $name }}.synod.internal
        ca: {secret: {name: {{ $secret }}, key: ca.pem}}
        cert: {secret: {name: {{ $secret }}, key: client.pem}}
        keySecret: {name: {{ $secret }}, key: client.pem}
{{- end }}
