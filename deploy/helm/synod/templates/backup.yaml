{{- if .Values.backup.enabled }}
{{- $name := include "synod.name" . }}
{{- $upload := and (.Values.backup.upload).image .Values.backup.upload }}
{{- $createsClaim := not (or .Values.backup.existingClaim .Values.backup.ephemeral) }}
{{- $claim := ternary (print $name "-backups") .Values.backup.existingClaim $createsClaim }}
{{- $args := list "backup" "--keep" (.Values.backup.keep | int | toString) "/backups" }}
{{- $pod := dict "root" . "claim" $claim "readOnly" false "args" $args }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "synod.metadata" (list . "-backup") | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A Job that is stuck would block all later backups.
      activeDeadlineSeconds: 21600
      {{- if $upload }}
      # Each retry would make another backup, and so prune an older one.
      podFailurePolicy:
        rules: [{action: FailJob, onExitCodes: {containerName: upload, operator: NotIn, values: [0]}}]
      {{- end }}
      template: {{- include "synod.jobPod" (merge (dict "upload" $upload) $pod) | nindent 8 }}
{{- if $createsClaim }}
{{- $live := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "synod.metadata" (list . "-backups") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "synod.claim" (dict "root" . "storage" .Values.backup.storage "live" $live) | nindent 2 }}
{{- if ne (dig "status" "phase" "" $live) "Bound" }}
---
# Most storage classes bind a claim only when a pod uses it, and `helm --wait` waits for that.
# This Job uploads nothing, because a new, empty cluster would replace the latest backup of a lost one.
{{- $first := include "synod.jobPod" $pod }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "synod.metadata" (list . (print "-first-" (sha256sum $first | trunc 6))) | nindent 2 }}
spec:
  template: {{- $first | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
