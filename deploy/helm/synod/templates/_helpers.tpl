{{/* The name of the cluster, with which the names of all its objects begin. */}}
{{- define "synod.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-synod") (contains "synod" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,44}$" $name) -}}
{{- fail "the release name must begin with a letter, and have at most 39 characters and no dot" -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "synod.domain" -}}
{{ include "synod.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "synod.labels" -}}
app.kubernetes.io/name: synod
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the servers, but not the pods of Jobs. */}}
{{- define "synod.selector" -}}
{{ include "synod.labels" . }}
app.kubernetes.io/component: server
{{- end }}

{{- define "synod.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "synod.name" .) "-tls") | quote }}
{{- end }}

{{/* Identifies the restore that the values ask for. It is empty if they ask for none. */}}
{{- define "synod.restoredFrom" -}}
{{- if and .Values.restore.piped .Values.restore.claim -}}
{{- fail "a restore has only one source; add --set restore.claim= or --set restore.piped=false" -}}
{{- else if .Values.restore.piped -}}
pipe
{{- else if .Values.restore.claim -}}
{{ .Values.restore.claim }}/{{ .Values.restore.file }}+{{ int64 .Values.restore.bumpRevision }}
{{- end -}}
{{- end }}

{{- define "synod.withoutRestore" -}}
--set {{ if .Values.restore.piped }}restore.piped=false{{ else }}restore.claim={{ end }}
{{- end }}

{{/* The specification of a claim, from a `storage` value. */}}
{{- define "synod.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .size | quote }}}}
{{- with .className }}
storageClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "synod.pod" -}}
automountServiceAccountToken: false
# The variables for Services would begin like Synod's own.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "synod.container" -}}
image: {{ required "set `image` to Synod's image in your registry: --set image=REGISTRY/synod:TAG" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  readOnlyRootFilesystem: true
{{- end }}

{{/* The pod of a Job that runs `synod` with `args`, and has `claim` at /backups. */}}
{{- define "synod.jobPod" -}}
metadata:
  labels: {{- include "synod.labels" .root | nindent 4 }}
spec:
  {{- include "synod.pod" .root | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: synod
      {{- include "synod.container" .root | nindent 6 }}
      command: [synod, --cluster, /etc/synod/cluster.toml, --deadline-ms, 2m]
      args: {{ toJson .args }}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
        limits: {{ dig "limits" dict (.root.Values.resources | default dict) | toJson }}
      volumeMounts:
        - {name: cluster, mountPath: /etc/synod}
        - {name: backups, mountPath: /backups, readOnly: {{ .readOnly }}}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: cluster
      projected:
        defaultMode: 288 # 0440
        sources:
          - configMap: {name: {{ include "synod.name" .root }}}
          - secret:
              name: {{ include "synod.tlsSecret" .root }}
              items: [{key: ca.pem, path: ca.pem}, {key: client.pem, path: client.pem}]
    - {name: backups, persistentVolumeClaim: {claimName: {{ .claim | quote }}}}
    - {name: tmp, emptyDir: {}}
{{- end }}
