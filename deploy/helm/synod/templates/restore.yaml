{{- if .Values.restore.claim }}
{{- $name := include "synod.name" . }}
{{- /* A serving cluster needs no restore. Until then, an upgrade can correct the values and try again. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if not (dig "status" "readyReplicas" 0 $running) }}
{{- $skipped := .Values.restore.bumpRevision | int64 | toString }}
{{- $args := list "restore" "--bump-revision" $skipped (print "/backups/" .Values.restore.file) }}
{{- $pod := include "synod.jobPod" (dict "root" . "claim" .Values.restore.claim "readOnly" true "args" $args) }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job can't be changed, so each attempt needs a new name.
  name: {{ $name }}-restore-{{ print $pod .Release.Revision | sha256sum | trunc 6 }}
  labels: {{- include "synod.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template: {{- $pod | nindent 4 }}
{{- else if ne (dig "metadata" "annotations" "synod/restored-from" "" $running) (include "synod.restoredFrom" .) }}
{{- fail "a backup can't be restored into a running cluster; use restore.claim with `helm install` and a new release name. To upgrade without a restore, add --set restore.claim=" }}
{{- end }}
{{- end }}
