{{- /*
raftkv/kubernetes/ has the Jobs' program. Helm doesn't wait for the pods of an OnDelete StatefulSet, so `--wait` can't
deadlock with post-install. Argo CD does wait, so there NAME-hook runs in the same wave as the StatefulSet.
*/}}
{{- $name := include "raftkv.fullname" . }}
{{- $post := .Release.IsInstall | ternary "post-install" "post-upgrade" }}
{{- $jobs := list
  (dict "name" "pre-upgrade" "event" "pre-upgrade" "wave" "-1")
  (dict "name" "pre-rollback" "event" "pre-rollback")
  (dict "name" "hook" "event" $post "helm" "post-install,post-upgrade,post-rollback" "wave" "0") }}
{{- $https := include "raftkv.httpsSecret" . }}
{{- $generated := list }}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $generated = append $generated (list "/etc/raftkv/secure/cluster.key" (include "raftkv.tlsSecret" .) "tls.existingSecret") }}
{{- end }}
{{- if and $https (not .Values.http.httpsSecret) }}
{{- $generated = append $generated (list "/etc/raftkv/https/tls.crt" $https "http.httpsSecret") }}
{{- end }}
{{- range $job := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job.name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list $ "hook") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $job.helm | default $job.event }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with $job.wave }}
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
    argocd.argoproj.io/sync-wave: {{ quote . }}
    {{- end }}
spec:
  activeDeadlineSeconds: 86400
  ttlSecondsAfterFinished: 86400
  backoffLimit: 6  # for evictions; a refusal is final
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [1, 2]}, onPodConditions: []}
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list $ "hook") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" $ | nindent 6 }}
      serviceAccountName: {{ $name }}-hook
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: hook
          {{- include "raftkv.container" $ | nindent 10 }}
          command: [python, -m, raftkv.kubernetes, hook, {{ $job.event }}]
          args:
            - --name={{ $name }}
            - --domain={{ include "raftkv.podDomain" $ }}
            {{- range $key := list "nodes" "groups" "replicas" "shards" }}
            - --{{ $key }}={{ get $.Values $key | int }}
            {{- end }}
            - --storage={{ include "raftkv.storage" $ }}
            - --dns-cache={{ int $.Values.dnsCacheSeconds }}
            - {{ include "raftkv.permanent" $ | fromYaml | toJson | printf "--permanent=%s" | quote }}
            - --selector=app.kubernetes.io/instance={{ $.Release.Name }},app.kubernetes.io/component=node
            {{- if $.Values.tls.enabled }}
            {{- range $file, $source := include "raftkv.secureFiles" $ | fromYaml }}
            - --secret=/etc/raftkv/secure/{{ $file }}
            - {{ last $source }} in the Secret {{ first $source }}
            {{- end }}
            {{- end }}
            {{- if $https }}
            - --secret=/etc/raftkv/https/tls.crt
            - tls.crt in the Secret {{ $https }}
            {{- end }}
            {{- with $.Values.tls.stage }}
            - --stage={{ . }}
            {{- end }}
          env:
            {{- include "raftkv.env" $ | nindent 12 }}
            {{- with $generated }}
            - {name: GENERATED_SECRETS, value: {{ toJson . | quote }}}  # not an option, which 0.6.0 would refuse
            {{- end }}
          resources: {{ toJson ($.Values.hookResources | default dict) }}
          volumeMounts:
            {{- include "raftkv.mounts" $ | nindent 12 }}
            {{- if $https }}
            - {name: https, mountPath: /etc/raftkv/https, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if $.Values.tls.enabled }}
        {{- include "raftkv.secureVolume" (dict "root" $ "isOptional" true) | nindent 8 }}
        {{- end }}
        {{- with $https }}
        - {name: https, secret: {secretName: {{ quote . }}, items: [{key: tls.crt, path: tls.crt}], optional: true}}
        {{- end }}
{{- end }}
---
# The hook records here that it has created the cluster, and how far it has secured it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-state
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "hook") | nindent 4 }}
  annotations:
    raftkv/groups: {{ int .Values.groups | quote }}  # Argo CD syncs only if something other than a hook has changed
