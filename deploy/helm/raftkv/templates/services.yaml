{{- $name := include "raftkv.fullname" . }}
{{- $selector := include "raftkv.selectorLabels" (list . "node") | fromYaml }}
{{- $serving := merge (dict "raftkv/serving" "true") $selector | toJson }}
# Gives each pod its host name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # replicas must resolve each other before they can become ready
  selector: {{ toJson $selector }}
  ports:
    - {name: raftkv, port: 7000}
    - {name: metrics, port: 9000}
---
# The first contact of native clients, which then connect to the pods by name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: {{ $serving }}
  ports:
    - {name: raftkv, port: 7000}
{{- if .Values.redis.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-redis
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
  annotations: {{ toJson .Values.redis.service.annotations }}
spec:
  type: {{ .Values.redis.service.type }}
  {{- /* With ClientIP, a client's pool shares one daemon's CONFIG SET, CLIENT LIST and script cache. */}}
  sessionAffinity: {{ .Values.redis.sessionAffinity | default (eq .Values.redis.service.type "LoadBalancer" | ternary "None" "ClientIP") }}
  publishNotReadyAddresses: true
  selector: {{ $serving }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}  # by name, so only pods that have restarted with Redis count
{{- end }}
