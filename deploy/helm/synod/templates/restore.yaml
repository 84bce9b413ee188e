{{- if .Values.restore.claim }}
{{- $name := include "synod.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $restored := dig "metadata" "annotations" "synod/restored-from" "" $running }}
{{- $serves := dig "status" "readyReplicas" 0 $running }}

{{- /* Until a restored release serves, an upgrade can correct the values and try again. */}}
{{- if and $running (or (not $restored) (and $serves (ne $restored (include "synod.restoredFrom" .)))) }}
{{- fail "a backup can't be restored into a running cluster; use restore.claim with `helm install` and a new release name. To upgrade without a restore, add --set restore.claim=" }}
{{- end }}

{{- /* On the volumes of an uninstalled release, the pods would become ready with the old data. */}}
{{- if not $running }}
{{- $left := list }}
{{- range untilStep 1 6 1 }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
{{- /* A claim that the user has created in advance lacks the labels of the StatefulSet. */}}
{{- if dig "metadata" "labels" "app.kubernetes.io/component" "" $claim | eq "server" }}
{{- $left = append $left $claim.metadata.name }}
{{- end }}
{{- end }}
{{- if $left }}
{{- fail (printf "a restore needs empty volumes, but those of an earlier release still exist. Choose another release name, or erase that cluster with: kubectl delete -n %s pvc %s\nTo start that cluster again instead, add --set restore.claim=" .Release.Namespace (join " " $left)) }}
{{- end }}
{{- end }}

{{- if not $serves }}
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
{{- end }}
{{- end }}
