{{- if (.Values.prometheusRule).enabled }}
{{- /* Limit each rule to this cluster's job. Otherwise, every release would repeat the alerts of all others. */}}
{{- $ownJob := printf "label_replace(vector(1), \"job\", %q, \"\", \"\")" (include "synod.prometheusJob" .) }}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (printf "(%s) and on (job) %s" (trim .expr) $ownJob) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "synod.metadata" (list . "" .Values.prometheusRule.labels) | nindent 2 }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
