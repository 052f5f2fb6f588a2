{{- $name := include "raftkv.fullname" . }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace | quote }}
  {{- include "raftkv.podMetadata" (list . "test") | nindent 2 }}
spec:
  {{- include "raftkv.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: test
      {{- include "raftkv.container" . | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          export RAFTKV_CONTROLLERS={{ $name }}.{{ include "raftkv.serviceDomain" . }}:7000
          key=raftkv-helm-test:$POD_UID
          raftkv-kv put "$key" written --ttl 60s
          test "$(raftkv-kv get "$key")" = written
          raftkv-kv delete "$key"
          raftkv-ctl status
      env:
        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        {{- include "raftkv.env" . | nindent 8 }}
      resources: {{ toJson (.Values.hookResources | default dict) }}
      volumeMounts:
        {{- include "raftkv.mounts" . | nindent 8 }}
  volumes:
    {{- include "raftkv.volumes" . | nindent 4 }}
