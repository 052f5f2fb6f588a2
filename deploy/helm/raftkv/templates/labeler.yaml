{{- /* The client Services select the pods that this has labelled. The second copy covers the loss of a machine. */}}
{{- $name := printf "%s-labeler" (include "raftkv.fullname" .) }}
{{- $terms := list }}
{{- range $key, $value := include "raftkv.selectorLabels" (list . "node") | fromYaml }}
{{- $terms = append $terms (printf "%s=%s" $key $value) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "labeler") | nindent 4 }}
spec:
  replicas: 2
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector:
    matchLabels: {{ include "raftkv.selectorLabels" (list . "labeler") | fromYaml | toJson }}
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "labeler") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      {{- include "raftkv.spread" (list . "labeler") | trim | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: 1
      containers:
        - name: labeler
          {{- include "raftkv.container" . | nindent 10 }}
          command: [python, -m, raftkv.kubernetes, label, {{ join "," $terms | printf "--selector=%s" | quote }}]
          resources: {{ toJson (.Values.hookResources | default dict) }}
