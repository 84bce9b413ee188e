{{- /*
Under a parent chart, unknown values are ignored. Those with which other etcd charts, such as Bitnami's, ask for
protection are refused instead, because the user would otherwise rely on a protection that doesn't exist.
*/}}

{{- /* Prints the path of each value in this tree that asks for protection, followed by a space. */}}
{{- define "synod.requests" }}
{{- $key := splitList "." .path | last }}
{{- $isOff := or (empty .value) (has (toString .value | lower) (list "false" "no" "off" "none")) }}
{{- if or (has .path .ignored) (kindIs "invalid" .value) }}
{{- else if kindIs "map" .value }}
{{- /* `rbac` has two switches, and may be on by default, so each of its values counts. */}}
{{- if or (ne (toString .value.enabled) "false") (eq $key "rbac") }}
{{- range $name, $value := .value }}
{{- include "synod.requests" (dict "path" (print $.path "." $name) "value" $value "ignored" $.ignored) }}
{{- end }}
{{- end }}
{{- else if regexMatch "^allow(NoneAuthentication|External.*)$" $key }}
{{- if $isOff }}{{ .path }} {{ end }}
{{- else if not (or $isOff (regexMatch "(?i)(filename|passwordKey|^(type|signMethod|ttl|user|username|verify))$" $key)) }}
{{- .path }} {{ end }}
{{- end }}

{{- $ignored := .Values.ignoredValues | default list }}
{{- $protective := "(?i)auth|tls|ssl|cert|passw|secret|encrypt|networkPolic|^(security|disasterRecovery|existingConfigmap|extraEnvVarsCM)$" }}
{{- $harmless := "(?i)^(tls|usePasswordFiles?|.*pullSecrets?)$" }}
{{- /* These values pass settings to etcd itself. */}}
{{- $passedOn := "^(args|command|config|configuration|env|envs|extraArgs|extraEnv|extraEnvs|extraEnvVars|extraFlags)$" }}
{{- $etcdSettings := "ETCD_\\w*(PASSWORD|CERT|TLS|CA_FILE|CRL_FILE)|(cert|key|ca|crl)-file|cert-auth|auto-tls|ALLOW_NONE_AUTHENTICATION\\W+(value\\W+)?(no|false)" }}

{{- /* Other global values are meant for other charts. */}}
{{- $trees := dict "" .Values }}
{{- range list "etcd" .Chart.Name }}
{{- $global := get ($.Values.global | default dict) . }}
{{- if kindIs "map" $global }}{{ $_ := set $trees (printf "global.%s." .) $global }}{{ end }}
{{- end }}

{{- $found := "" }}
{{- range $prefix, $tree := $trees }}
{{- range $key, $value := $tree }}
{{- $path := print $prefix $key }}
{{- if and (regexMatch $protective $key) (not (regexMatch $harmless $path)) }}
{{- $found = print $found (include "synod.requests" (dict "path" $path "value" $value "ignored" $ignored)) }}
{{- else if and (regexMatch $passedOn $key) (regexMatch $etcdSettings (toJson $value)) (not (has $path $ignored)) }}
{{- $found = print $found $path " " }}
{{- end }}
{{- end }}
{{- end }}

{{- with splitList " " $found | compact }}
{{- fail (join "\n" (list
  (printf "these values of another etcd chart ask for protection, and would have no effect: %s" (join ", " .))
  "This chart always encrypts between members, and requires client certificates unless `tls` says otherwise. It sets no password and creates no NetworkPolicy. See \"Use the chart as a dependency\" in docs/kubernetes.md."
  (printf "hint: remove these values. If your own chart needs them, and you provide that protection yourself, add %signoredValues='{%s}'" (include "synod.set" $) (concat $ignored . | join ",")))) }}
{{- end }}
