{{- $source := include "synod.restoredFrom" . }}
{{- if $source }}
{{- $name := include "synod.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- /* The charts up to 0.1.6 appended the bump to this annotation. */}}
{{- $restored := regexReplaceAll "[+][0-9]+$" (dig "metadata" "annotations" "synod/restored-from" "" $running) "" }}
{{- $serves := dig "status" "readyReplicas" 0 $running }}
{{- $without := include "synod.withoutRestore" . }}

{{- /* Until a restored release serves, an upgrade can correct the values and try again. */}}
{{- if and $running (or (not $restored) (and $serves (ne $restored $source))) }}
{{- fail (print "a backup can't be restored into a running cluster. A restore needs `helm install` with a new release name.\nhint: to upgrade without a restore, add " $without) }}
{{- end }}

{{- /* On the volumes of an uninstalled release, the pods would become ready with the old data. */}}
{{- if .Release.IsInstall }}
{{- $uninstalled := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $left := list }}
{{- range untilStep 1 6 1 }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
{{- /* A claim that the user has created for this installation has neither of these traces. */}}
{{- if and $claim (or $uninstalled (dig "metadata" "labels" "app.kubernetes.io/component" "" $claim | eq "server")) }}
{{- $left = append $left (print "pvc/" $claim.metadata.name) }}
{{- end }}
{{- end }}
{{- if $left }}
{{- $objects := concat $left (ternary list (list (print "configmap/" $name)) (empty $uninstalled)) | join " " }}
{{- fail (join "\n" (list
  "a restore needs empty volumes, but those of an earlier release with this name still exist. Nothing was changed."
  (print "If that release had a working cluster, choose another name, or start it again without a restore: add " $without)
  (printf "hint: if it was a failed restore, or you don't need its data, first run: kubectl delete -n %s %s" .Release.Namespace $objects))) }}
{{- end }}
{{- end }}

{{- if not (or .Values.restore.piped $serves) }}
{{- $download := and (.Values.restore.download).image .Values.restore.download }}
{{- $args := append (include "synod.restoreCommand" . | splitList " ") (print "/backups/" .Values.restore.file) }}
{{- $pod := include "synod.jobPod" (dict "root" . "claim" .Values.restore.claim "download" $download "readOnly" true "args" $args) }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job can't be changed, so each attempt needs a new name.
  {{- include "synod.metadata" (list . (print "-restore-" (print $pod .Release.Revision | sha256sum | trunc 6))) | nindent 2 }}
spec:
  backoffLimit: 10
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
