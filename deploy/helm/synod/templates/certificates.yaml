{{- /*
The CA and the certificates, with the names of docs/security.md. An existing Secret keeps its content.
Where `lookup` doesn't work, as in `helm template`, being immutable keeps a new CA from splitting a running cluster.
*/}}
{{- define "synod.secret" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels: {{- include "synod.labels" .root | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
immutable: true
data: {{- (lookup "v1" "Secret" .root.Release.Namespace .name).data | default .data | toYaml | nindent 2 }}
{{- end }}

{{- /* A certificate with its key, in Base64. */}}
{{- define "synod.issue" }}
{{- $pair := genSignedCertWithKey (first .names | trunc 64) (.addresses | default list) .names 3650 .ca (genPrivateKey "ecdsa") }}
{{- print $pair.Cert $pair.Key | b64enc }}
{{- end }}

{{- if not (or .Values.tls.existingSecret (include "synod.hasCertManager" .)) }}
{{- $name := include "synod.name" . }}
{{- $suffix := printf ".%s.synod.internal" $name }}
{{- $metrics := print "metrics" $suffix }}

{{- $ca := genCAWithKey (print "Synod " $name) 3650 (genPrivateKey "ecdsa") }}
{{- with (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data }}
{{- $ca = buildCustomCert (get . "ca.pem") (get . "ca.key") }}
{{- else }}
{{- if lookup "v1" "Secret" .Release.Namespace (print $name "-tls") }}
{{- fail (printf "the Secret %s-ca is missing, and a new CA wouldn't match the certificates in %[1]s-tls\nhint: restore that Secret, or add %stls.existingSecret=%[1]s-tls" $name (include "synod.set" .)) }}
{{- end }}
{{- range include "synod.users" . | splitList " " | compact }}
{{- if lookup "v1" "Secret" $.Release.Namespace (print $name "-user-" .) }}
{{- fail (printf "the Secret %s-ca is missing, and a new CA wouldn't accept the certificate in %[1]s-user-%s\nhint: restore %[1]s-ca, or delete the users' Secrets to get new ones" $name .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $trusted := b64enc $ca.Cert }}
{{- include "synod.secret" (dict "root" . "name" (print $name "-ca") "data" (dict "ca.pem" $trusted "ca.key" (b64enc $ca.Key))) }}

{{- /* All five possible members get certificates, so that the cluster can grow. */}}
{{- $files := dict "ca.pem" $trusted }}
{{- range splitList " " "a1 a2 a3 a4 a5 p1 p2 p3 p4 p5 l1 l2 l3 l4 l5" }}
{{- $_ := set $files (print . ".pem") (include "synod.issue" (dict "ca" $ca "names" (list (print . $suffix) $metrics))) }}
{{- end }}
{{- $_ := set $files "client.pem" (include "synod.issue" (dict "ca" $ca "names" (list (print "client" $suffix)))) }}

{{- $hosts := concat (list (print "gateway" $suffix) $metrics "localhost") (include "synod.hosts" . | splitList " ") }}
{{- $_ := set $files "gateway.pem" (include "synod.issue" (dict "ca" $ca "names" $hosts "addresses" (list "127.0.0.1"))) }}
{{- include "synod.secret" (dict "root" . "name" (print $name "-tls") "data" $files) }}

{{- range include "synod.users" . | splitList " " | compact }}
{{- $own := include "synod.issue" (dict "ca" $ca "names" (list (print . ".client" $suffix))) }}
{{- include "synod.secret" (dict "root" $ "name" (print $name "-user-" .) "data" (dict "ca.pem" $trusted "client.pem" $own)) }}
{{- end }}
{{- end }}
