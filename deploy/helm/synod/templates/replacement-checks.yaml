{{- /*
Refuses to take the place of another chart's cluster, such as that of an etcd chart with the same alias.
Synod would take over its Service, and start an empty cluster on its claims.
*/}}
{{- $name := include "synod.name" . }}
{{- $foreign := "" }}

{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $isOfRelease := eq (get $labels "app.kubernetes.io/instance") $.Release.Name }}
{{- $isOfName := regexMatch (printf "^data-%s-[0-9]+$" (regexQuoteMeta $name)) .metadata.name }}
{{- if and $isOfRelease $isOfName (ne (get $labels "app.kubernetes.io/component") "server") }}
{{- $foreign = print "claim " .metadata.name }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if not (include "synod.runsServers" .) }}
{{- $foreign = print "StatefulSet " $name }}
{{- end }}
{{- end }}

{{- if $foreign }}
{{- fail (join "\n" (list
  (printf "the %s seems to belong to another chart. Synod wouldn't read its data, and would start empty. Nothing was changed." $foreign)
  "If you have created a claim for Synod yourself, give it the label app.kubernetes.io/component=server."
  (printf "hint: keep the other cluster, install Synod beside it with %sfullnameOverride=%s-synod, and follow \"Migrating from etcd\" in the manual" (include "synod.set" .) $name))) }}
{{- end }}
