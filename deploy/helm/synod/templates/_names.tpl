{{/* The chart's name, which is its alias in a parent chart. It is part of the selectors. */}}
{{- define "synod.appName" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{/* The name of the cluster, with which the names of all its objects begin. */}}
{{- define "synod.name" -}}
{{- $app := include "synod.appName" . -}}
{{- $name := .Values.fullnameOverride | default (ternary .Release.Name (print .Release.Name "-" $app) (contains $app .Release.Name)) -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,43}[a-z0-9])?$" $name) -}}
{{- fail (printf "the name %q is invalid: it must begin with a letter, and have at most 45 lowercase letters, digits and hyphens\nhint: choose another release name, or add %sfullnameOverride=NAME" $name (include "synod.set" .)) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* How a message tells the user to set one of this chart's values. The value's name follows. */}}
{{- define "synod.set" -}}
{{- /* A subchart's path is ROOT/charts/PARENT/charts/ALIAS/templates, with any number of parents. */ -}}
--set {{ range $index, $part := splitList "/" (dir .Template.BasePath) }}{{ if and $index (eq (mod $index 2) 0) }}{{ $part }}.{{ end }}{{ end }}
{{- end }}

{{/* Not empty if this StatefulSet is Synod's. */}}
{{- define "synod.runsServers" -}}
{{- range .spec.template.spec.containers }}{{ if has "synod-server" (.command | default list) }}true{{ end }}{{ end }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "synod.domain" -}}
{{ include "synod.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The address of the Service for etcd clients. */}}
{{- define "synod.serviceAddress" -}}
{{ include "synod.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- define "synod.scheme" -}}
{{ if .Values.tls.plaintextClients }}http{{ else }}https{{ end }}
{{- end }}

{{/* All host names of the Service and the pods, separated by spaces. */}}
{{- define "synod.hosts" -}}
{{- $name := include "synod.name" . -}}
{{- $namespace := print "." .Release.Namespace -}}
{{- $hosts := list -}}
{{- range list "" $namespace (print $namespace ".svc") (print $namespace ".svc." .Values.tls.clusterDomain) -}}
{{- $hosts = concat $hosts (list (print $name .) (print "*." $name "-members" .)) -}}
{{- end -}}
{{- join " " $hosts -}}
{{- end }}

{{/* The Prometheus job. The alerts take each job for one cluster, and recognize the word "synod". */}}
{{- define "synod.prometheusJob" -}}
synod/{{ .Release.Namespace }}/{{ include "synod.name" . }}
{{- end }}

{{- define "synod.labels" -}}
app.kubernetes.io/name: {{ include "synod.appName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the servers, but not the pods of Jobs. */}}
{{- define "synod.selector" -}}
{{ include "synod.labels" . }}
app.kubernetes.io/component: server
{{- end }}

{{/* The metadata of an object, from a list of the root, a suffix for the name, and optionally more labels. */}}
{{- define "synod.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "synod.name" $root) (index . 1) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels: {{ merge (include "synod.labels" $root | fromYaml) (slice . 2 | first | default dict) | toJson }}
{{- end }}

{{/* Not empty if the Secrets have cert-manager's format. */}}
{{- define "synod.hasCertManager" -}}
{{ if (.Values.tls.certManager).enabled }}true{{ end }}
{{- end }}

{{/* Not empty if the servers' certificate comes from an issuer of cert-manager that isn't the chart's. */}}
{{- define "synod.hasOutsideIssuer" -}}
{{ if and (include "synod.hasCertManager" .) (or .Values.tls.certManager.issuerRef .Values.tls.existingSecret) }}true{{ end }}
{{- end }}

{{/* The name of the Secret with the servers' certificates. */}}
{{- define "synod.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "synod.name" .) (ternary "-tls" "-server-cert" (empty (include "synod.hasCertManager" .)))) }}
{{- end }}

{{/* The users who get a certificate, separated by spaces. */}}
{{- define "synod.users" -}}
{{ concat (.Values.tls.users | default list) (ternary (list "prometheus") list .Values.serviceMonitor.enabled) | uniq | join " " }}
{{- end }}
