{{/* The command that changes the membership `from` one size to that in the values. */}}
{{- define "synod.resizeCommand" -}}
{{- $name := include "synod.name" .root -}}
{{- $to := int .root.Values.members -}}
kubectl exec -n {{ .root.Release.Namespace }} {{ $name }}-1 -- synod admin change --deadline-ms 5m
{{- range untilStep (add1 .from | int) (add1 $to | int) 1 }}
{{- $at := printf "%d@%s-%d.%s:7101" . $name . (include "synod.domain" $.root) }} --add a{{ $at }},p{{ $at }},l{{ $at }}
{{- end }}
{{- range untilStep (add1 $to | int) (add1 .from | int) 1 }} --remove a{{ . }},p{{ . }},l{{ . }}{{ end }}
{{- if lt $to .from }} --survive {{ div $to 2 }}{{ end }}
{{- end }}

{{/* The command that restarts the first `count` pods at once. */}}
{{- define "synod.restartCommand" -}}
kubectl delete pod -n {{ .root.Release.Namespace }}
{{- range untilStep 1 (add1 .count | int) 1 }} {{ include "synod.name" $.root }}-{{ . }}{{ end }}
{{- end }}

{{/* Why a new number of members is refused. Pods alone don't change the quorum. */}}
{{- define "synod.resizeSteps" -}}
{{- $to := int .root.Values.members -}}
{{- $set := include "synod.set" .root -}}
{{- $live := lookup "apps/v1" "StatefulSet" .root.Release.Namespace (include "synod.name" .root) -}}
this release is set to {{ .from }} members, and a value alone can't change the membership. Nothing was changed.
To change it to {{ $to }}:
{{- if gt $to .from }}
  1. Repeat this command without --wait, and add {{ $set }}resizeFrom={{ .from }}
  2. When the new pods are running: {{ include "synod.resizeCommand" . }}
{{- else }}
  1. {{ include "synod.resizeCommand" . }}
  2. When the removed servers have exited, repeat this command, and add {{ $set }}resizeFrom={{ .from }}
  3. Delete the PersistentVolumeClaims of the removed pods.
If those pods were never admitted, skip step 1, and don't wait in step 2.
{{- end }}
{{- if not (dig "status" "readyReplicas" 0 $live) }}
No pod is ready. If the cluster has never formed, do this instead:
  1. Repeat this command without --wait, and add {{ $set }}resizeFrom={{ .from }}
  2. Restart the pods, which still wait for the old members: {{ include "synod.restartCommand" (dict "root" .root "count" (min $to .from)) }}
{{- end }}
hint: to keep the current size, add {{ $set }}members={{ .from }}
{{- end }}
