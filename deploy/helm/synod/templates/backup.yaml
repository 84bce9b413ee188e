{{- if .Values.backup.enabled }}
{{- $name := include "synod.name" . }}
{{- $claim := .Values.backup.existingClaim | default (print $name "-backups") }}
{{- $args := list "backup" "--keep" (.Values.backup.keep | int | toString) "/backups" }}
{{- $pod := dict "root" . "claim" $claim "readOnly" false "args" $args }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "synod.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A Job that is stuck would block all later backups.
      activeDeadlineSeconds: 21600
      template: {{- include "synod.jobPod" $pod | nindent 8 }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{- include "synod.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "synod.claim" .Values.backup.storage | nindent 2 }}
{{- if ne (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim | dig "status" "phase" "") "Bound" }}
---
# Most storage classes bind a claim only when a pod uses it, and `helm --wait` waits for that.
{{- $first := include "synod.jobPod" $pod }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-first-{{ sha256sum $first | trunc 6 }}
  labels: {{- include "synod.labels" . | nindent 4 }}
spec:
  template: {{- $first | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
