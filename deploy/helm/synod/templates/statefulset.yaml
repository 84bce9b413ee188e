{{- $name := include "synod.name" . }}
{{- $pod := include "synod.serverPod" . | fromYaml }}
{{- $_ := set $pod.metadata.annotations "synod/pod-hash" (include "synod.podHash" .) }}
{{- $liveClaim := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "volumeClaimTemplates" list | first }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "synod.metadata" (list . "") | nindent 2 }}
  {{- with include "synod.restoredFrom" . }}
  annotations: {synod/restored-from: {{ quote . }}}
  {{- end }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.members }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  {{- if .Values.manualRollout }}
  # Kubernetes refuses `rollingUpdate` beside this type, and may have filled it in.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  # Server-side apply can later remove only the fields that it has set, so the default partition is spelled out.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
  selector:
    matchLabels: {{- include "synod.selector" . | nindent 6 }}
  template: {{- toYaml $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {{- include "synod.claim" (dict "root" . "storage" .Values.storage "live" $liveClaim) | nindent 8 }}
