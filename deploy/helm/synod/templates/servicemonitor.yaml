{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "synod.name" . }}
{{- $hasCertManager := include "synod.hasCertManager" . }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "synod.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "synod.selector" . | nindent 6 }}
  endpoints:
    # The operator would name the job after the Service, whose name may also exist in other namespaces.
    - relabelings: [{action: replace, targetLabel: job, replacement: {{ include "synod.prometheusJob" . | quote }}}]
      {{- /* With cert-manager's certificates, the members' port admits only members. */}}
      port: {{ if $hasCertManager }}etcd{{ else }}synod{{ end }}
      {{- if not (and $hasCertManager .Values.tls.plaintextClients) }}
      {{- $files := ternary (list "ca.pem" "client.pem" "client.pem") (list "ca.crt" "tls.crt" "tls.key") (empty $hasCertManager) }}
      {{- $secret := .Values.serviceMonitor.existingSecret }}
      {{- if and (not $secret) (or .Values.tls.existingSecret (and $hasCertManager .Values.tls.gatewaySecret)) }}
      {{- fail (printf "the ServiceMonitor has no client certificate, because the chart has no CA to sign one\nhint: add %sserviceMonitor.existingSecret=NAME, for a Secret with %s" (include "synod.set" .) (uniq $files | join ", ")) }}
      {{- end }}
      {{- $secret = $secret | default (print $name "-user-prometheus" (ternary "" "-cert" (empty $hasCertManager))) | quote }}
      scheme: https
      tlsConfig:
        serverName: {{ if $hasCertManager }}{{ $name }}.{{ .Release.Namespace }}.svc{{ else }}metrics.{{ $name }}.synod.internal{{ end }}
        ca: {secret: {name: {{ $secret }}, key: {{ index $files 0 }}}}
        cert: {secret: {name: {{ $secret }}, key: {{ index $files 1 }}}}
        keySecret: {name: {{ $secret }}, key: {{ index $files 2 }}}
      {{- end }}
{{- end }}
