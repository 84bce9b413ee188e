{{- /*
Refuses to take the place of another chart's cluster, such as that of an etcd chart with the same alias.
Synod would take over its Service, and start an empty cluster on its claims.
*/}}
{{- $name := include "synod.name" . }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $problem := "" }}

{{- if not $live }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $isOfRelease := eq (get $labels "app.kubernetes.io/instance") $.Release.Name }}
{{- $isOfName := regexMatch (printf "^data-%s-[0-9]+$" (regexQuoteMeta $name)) .metadata.name }}
{{- if and $isOfRelease $isOfName (ne (get $labels "app.kubernetes.io/component") "server") }}
{{- $problem = printf "the claim %s seems to belong to another chart. If it is Synod's, give it the label app.kubernetes.io/component=server." .metadata.name }}
{{- end }}
{{- end }}
{{- else if not (include "synod.runsServers" $live) }}
{{- $problem = printf "the StatefulSet %s belongs to another chart." $name }}
{{- end }}

{{- if $problem }}
{{- fail (join "\n" (list
  $problem
  "Synod can't read another chart's data, so it would start empty. Nothing was changed."
  "Don't just rename Synod in this upgrade: Helm deletes the other cluster once its chart is no longer part of the release."
  "hint: keep the other chart, install Synod as a separate release or under another alias, and follow \"Migrating from etcd\" in the manual")) }}
{{- end }}
