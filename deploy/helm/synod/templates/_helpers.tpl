{{/*
Parts that several objects share. With `helm upgrade --reuse-values`, the values are those of the
earlier chart, so every template must work without the values that later charts have added.
*/}}

{{/* The full reference of the image. */}}
{{- define "synod.image" -}}
{{- $image := .Values.image | default dict -}}
{{- if kindIs "string" $image -}}
{{- $image -}}
{{- else -}}
{{- $published := get (.Chart.Annotations | toJson | fromJson) "synod/image" | splitList "/" -}}
{{- $repository := $image.repository | default (rest $published | join "/") -}}
{{- if not $repository -}}
{{- fail (printf "no image is set, and only a published chart has a default\nhint: add %simage=REGISTRY/synod:TAG" (include "synod.set" .)) -}}
{{- end -}}
{{- /* The user's repository isn't in the published registry. It may begin with a registry of its own. */ -}}
{{- $registry := $image.registry | default (ternary (first $published) "" (empty $image.repository)) -}}
{{- $parts := splitList "/" $repository -}}
{{- if and (not $registry) (rest $parts) (regexMatch "[.:]|^localhost$" (first $parts)) -}}
{{- $registry = first $parts -}}
{{- $repository = rest $parts | join "/" -}}
{{- end -}}
{{- list ((.Values.global).imageRegistry | default $registry) $repository | compact | join "/" -}}
{{- with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end -}}
{{- end -}}
{{- end }}

{{/* The bytes in a size such as 20Gi. */}}
{{- define "synod.bytes" -}}
{{- $factors := dict "" 1 "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- if kindIs "string" . -}}
{{- mulf (regexFind "^[0-9.]+" .) (get $factors (regexFind "[MGT]i?$" .)) | int64 -}}
{{- else -}}
{{- int64 . -}}
{{- end -}}
{{- end }}

{{/* The bytes of the quota that the values ask for, or nothing if they leave it to the cluster. */}}
{{- define "synod.quota" -}}
{{- /* YAML reads an unquoted `off` as false. */ -}}
{{- if has (toJson .Values.quota) (list "false" "\"off\"" "0") -}}
0
{{- else if .Values.quota -}}
{{- include "synod.bytes" .Values.quota -}}
{{- end -}}
{{- end }}

{{/* Identifies the restore that the values ask for. It is empty if they ask for none. */}}
{{- define "synod.restoredFrom" -}}
{{- $download := (.Values.restore.download).image -}}
{{- if list .Values.restore.piped .Values.restore.claim $download | compact | rest -}}
{{- fail (printf "several of restore.claim, restore.download and restore.piped are set, but a restore has only one source\nhint: add %srestore.claim=, %[1]srestore.download.image= or %[1]srestore.piped=false" (include "synod.set" .)) -}}
{{- else if $download -}}
download:{{ .Values.restore.file }}
{{- else if .Values.restore.piped -}}
pipe
{{- else if .Values.restore.claim -}}
{{ .Values.restore.claim }}/{{ .Values.restore.file }}
{{- end -}}
{{- end }}

{{/* The arguments of `synod` for a restore, up to the file's name. */}}
{{- define "synod.restoreCommand" -}}
restore{{ if not (kindIs "invalid" .Values.restore.bumpRevision) }} --bump-revision {{ int64 .Values.restore.bumpRevision }}{{ end }}
{{- end }}

{{- define "synod.withoutRestore" -}}
{{ include "synod.set" . }}{{ if .Values.restore.piped }}restore.piped=false{{ else if .Values.restore.claim }}restore.claim={{ else }}restore.download.image={{ end }}
{{- end }}

{{/* The specification of a claim, from a `storage` value. `live` is the existing claim or claim template, if any. */}}
{{- define "synod.claim" -}}
{{- $global := (.root.Values.global).storageClass | default (.root.Values.global).defaultStorageClass -}}
{{- $class := dict -}}
{{- if .storage.className -}}
{{- if ne .storage.className "-" }}{{ $class = dict "storageClassName" .storage.className }}{{ end -}}
{{- else if and $global .live -}}
{{- /* A claim's class can't change, so a global class applies only to new claims. */ -}}
{{- $class = pick .live.spec "storageClassName" -}}
{{- else if $global -}}
{{- /* As in Bitnami's charts, a global "-" asks for volumes without a class. */ -}}
{{- $class = dict "storageClassName" (ternary "" $global (eq $global "-")) -}}
{{- end -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .storage.size | quote }}}}
{{- range $field, $value := $class }}
{{ $field }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "synod.pod" -}}
{{- $pullSecrets := list -}}
{{- range concat ((.Values.global).imagePullSecrets | default list) (.Values.imagePullSecrets | default list) -}}
{{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}

{{- $security := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- if not .Values.openshift -}}
{{- $security = merge $security (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) -}}
{{- end -}}
{{- range $field, $value := .Values.podSecurityContext -}}
{{- $security = ternary (omit $security $field) (set $security $field $value) (kindIs "invalid" $value) -}}
{{- end -}}

automountServiceAccountToken: false
# The variables for Services would begin like Synod's own.
enableServiceLinks: false
imagePullSecrets: {{ uniq $pullSecrets | toJson }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
securityContext: {{ toJson $security }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "synod.container" -}}
image: {{ include "synod.image" . | quote }}
imagePullPolicy: {{ and (kindIs "map" .Values.image) .Values.image.pullPolicy | default .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  readOnlyRootFilesystem: true
{{- end }}

{{/* The resources of a Job's container. */}}
{{- define "synod.jobResources" -}}
requests: {cpu: 100m, memory: 128Mi}
limits: {{ dig "limits" dict (.Values.resources | default dict) | toJson }}
{{- end }}

{{/* The user's `container` in a Job, with the chart's `name` and `env`. It gets /backups, but not the cluster's certificates. */}}
{{- define "synod.userContainer" -}}
{{- $container := pick (include "synod.container" .root | fromYaml) "securityContext" "terminationMessagePolicy" -}}
{{- $_ := set $container "resources" (include "synod.jobResources" .root | fromYaml) -}}
{{- range $field, $value := omit .container "volumes" }}{{ $_ := set $container $field $value }}{{ end -}}

{{- $mounts := list (dict "name" "tmp" "mountPath" "/tmp") (dict "name" "backups" "mountPath" "/backups" "readOnly" .readOnly) -}}
{{- $_ := set $container "volumeMounts" (concat $mounts (.container.volumeMounts | default list)) -}}
{{- with concat .env (.container.env | default list) }}{{ $_ := set $container "env" . }}{{ end -}}
{{- set $container "name" .name | toJson -}}
{{- end }}

{{/*
The pod of a Job that runs `synod` with `args`, after the user's `download` container or before their `upload` container.
/backups is the `claim`, or else an emptyDir that the two containers share.
*/}}
{{- define "synod.jobPod" -}}
{{- $user := .download | default .upload -}}
metadata:
  labels: {{ merge (include "synod.labels" .root | fromYaml) (.root.Values.podLabels | default dict) | toJson }}
  {{- with .root.Values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- include "synod.pod" .root | nindent 2 }}
  {{- with (.root.Values.affinity).nodeAffinity }}
  affinity: {nodeAffinity: {{ toJson . }}}
  {{- end }}
  restartPolicy: Never
  {{- with .download }}
  {{- $env := list (dict "name" "BACKUP_FILE" "value" $.root.Values.restore.file) }}
  initContainers:
    - {{ include "synod.userContainer" (dict "root" $.root "container" . "name" "download" "env" $env "readOnly" false) }}
  {{- end }}
  {{ if .upload }}initContainers{{ else }}containers{{ end }}:
    - name: synod
      {{- include "synod.container" .root | nindent 6 }}
      command: [synod, --cluster, /etc/synod/cluster.toml, --deadline-ms, 2m]
      args: {{ toJson .args }}
      resources: {{- include "synod.jobResources" .root | nindent 8 }}
      volumeMounts:
        - {name: cluster, mountPath: /etc/synod}
        - {name: tmp, mountPath: /tmp}
        {{- if or .claim $user }}
        - {name: backups, mountPath: /backups, readOnly: {{ .readOnly }}}
        {{- end }}
  {{- with .upload }}
  containers:
    - {{ include "synod.userContainer" (dict "root" $.root "container" . "name" "upload" "env" list "readOnly" true) }}
  {{- end }}
  volumes:
    - name: cluster
      projected:
        defaultMode: 288 # 0440
        sources:
          - configMap: {name: {{ include "synod.name" .root | quote }}}
          - secret:
              name: {{ include "synod.tlsSecret" .root | quote }}
              {{- if not (include "synod.hasCertManager" .root) }}
              items: [{key: ca.pem, path: ca.pem}, {key: client.pem, path: client.pem}]
              {{- end }}
    - {name: tmp, emptyDir: {}}
    {{- if .claim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote .claim }}}}
    {{- else if $user }}
    - {name: backups, emptyDir: {}}
    {{- end }}
    {{- range ($user | default dict).volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
