{{- $name := include "raftkv.fullname" . }}
{{- range $task := list "backup" "restore" }}
{{- $values := get $.Values $task }}
{{- if $values.url }}
{{- $isRestore := eq $task "restore" }}
{{- $isOnVolume := hasPrefix "/" $values.url }}
{{- if and $isOnVolume (not $.Values.backup.existingClaim) }}
{{- fail (printf "%s.url is a directory, so set backup.existingClaim to the claim that is mounted at /backups" $task) }}
{{- end }}
{{- /* The follower makes the full backups itself. */}}
{{- if not $values.follow }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-{{ $task }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list $ $task) | nindent 4 }}
spec:
  {{- if $isRestore }}
  suspend: true
  schedule: "0 0 31 2 *"  # February 31: never, even if the CronJob is resumed
  {{- else }}
  schedule: {{ quote $values.schedule }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "raftkv.labels" (list $ $task) | nindent 8 }}
    spec:
      backoffLimit: 3  # a retry resumes the work
      template:
        metadata:
          {{- include "raftkv.podMetadata" (list $ $task) | nindent 10 }}
        spec:
          {{- include "raftkv.pod" $ | nindent 10 }}
          {{- with $.Values.backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          automountServiceAccountToken: false
          restartPolicy: Never
          {{- if and $isOnVolume $.Values.backup.follow }}
          affinity:  # a ReadWriteOnce claim can be mounted only on the follower's machine
            podAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  podAffinityTerm:
                    topologyKey: kubernetes.io/hostname
                    labelSelector: {matchLabels: {{ include "raftkv.selectorLabels" (list $ "follower") | fromYaml | toJson }}}
          {{- end }}
          containers:
            - name: {{ $task }}
              {{- include "raftkv.container" $ | nindent 14 }}
              args: {{ concat (list "ctl" $task $values.url) ($isRestore | ternary $values.args (list (printf "--keep=%d" (int $values.keep)))) | toJson }}
              {{- with $.Values.backup.existingSecret }}
              envFrom: [{secretRef: {name: {{ quote . }}}}]
              {{- end }}
              env:
                {{- include "raftkv.env" $ | nindent 16 }}
                {{- if $.Values.backup.caSecret }}
                - {name: SSL_CERT_FILE, value: /etc/raftkv/store/ca.crt}
                {{- end }}
                {{- if $isRestore }}
                - {name: TMPDIR, value: /data}
                {{- end }}
              resources: {{ toJson $.Values.backup.resources }}
              volumeMounts:
                {{- include "raftkv.mounts" $ | nindent 16 }}
                {{- if $.Values.backup.caSecret }}
                - {name: store, mountPath: /etc/raftkv/store, readOnly: true}
                {{- end }}
                {{- if $isOnVolume }}
                - {name: backups, mountPath: /backups}
                {{- end }}
                {{- if $isRestore }}
                - {name: scratch, mountPath: /data}
                {{- end }}
          volumes:
            {{- include "raftkv.volumes" $ | nindent 12 }}
            {{- with $.Values.backup.caSecret }}
            - {name: store, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
            {{- end }}
            {{- if $isOnVolume }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote $.Values.backup.existingClaim }}}}
            {{- end }}
            {{- if $isRestore }}
            - name: scratch
              ephemeral:
                volumeClaimTemplate:
                  spec:
                    accessModes: [ReadWriteOnce]
                    {{- with $.Values.storage.className }}
                    storageClassName: {{ quote . }}
                    {{- end }}
                    resources:
                      requests: {storage: {{ quote $values.scratchSize }}}
            {{- end }}
{{- end }}
{{- end }}
{{- end }}
