apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "synod.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "synod.selector" . | nindent 6 }}
