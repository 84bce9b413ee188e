{{- /* The quota is replicated state, so a Job sets it. A restore brings the quota of its backup, so wait until that is over. */}}
{{- $bytes := include "synod.quota" . }}
{{- if and $bytes (not (include "synod.restoredFrom" .)) }}
{{- $pod := include "synod.jobPod" (dict "root" . "args" (list "admin" "limit" "--total-bytes" $bytes)) }}
apiVersion: batch/v1
kind: Job
# A Job can't be changed, so each value needs a new name.
metadata: {{- include "synod.metadata" (list . (print "-quota-" (sha256sum $pod | trunc 6))) | nindent 2 }}
spec:
  # A new cluster may wait for its volumes or certificates for hours.
  backoffLimit: 100
  template: {{- $pod | nindent 4 }}
{{- end }}
