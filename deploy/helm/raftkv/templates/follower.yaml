{{- /*
The follower of the continuous backup. It logs in as a user that may only make backups, and must never get the cluster
key. The container `login` has that key, and issues a new secret whenever the follower starts.

The follower waits for the cluster before it starts. An init container or an exit would deadlock `--wait` at the install,
because the hook creates the cluster only after this pod is ready.
*/}}
{{- if .Values.backup.follow }}
{{- $backup := .Values.backup }}
{{- $isOnVolume := hasPrefix "/" $backup.url }}
{{- $needsCertificate := eq ((.Values.settings).tls_clients | default "") "require" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "raftkv.fullname" . }}-follower
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "follower") | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}  # a cluster has one follower
  selector:
    matchLabels: {{ include "raftkv.selectorLabels" (list . "follower") | fromYaml | toJson }}
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "follower") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      {{- include "raftkv.spread" (list . "follower") | trim | nindent 6 }}
      containers:
        - name: follower
          {{- include "raftkv.container" . | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              trap exit TERM
              echo "waiting for the cluster" >&2
              {{- if .Values.tls.enabled }}
              rm -f /tmp/follower.secret
              until [ -e /tmp/follower.secret ]; do sleep 1; done
              {{- else }}
              until raftkv-ctl query >/dev/null; do sleep 2; done
              {{- end }}
              exec raftkv "$@"
            - follower
          args: {{ list "ctl" "backup" $backup.url "--follow" (printf "--keep=%d" (int $backup.keep)) | toJson }}
          {{- with $backup.existingSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          env:
            {{- if .Values.tls.enabled }}
            - {name: RAFTKV_CONTROLLERS, value: {{ include "raftkv.join" . | quote }}}
            - {name: RAFTKV_TLS_CA, value: /etc/raftkv/secure/ca.pem}
            {{- if $needsCertificate }}
            - {name: RAFTKV_TLS_CERT, value: /etc/raftkv/secure/tls.pem}
            - {name: RAFTKV_TLS_KEY, value: /etc/raftkv/secure/tls.key}
            {{- end }}
            - {name: RAFTKV_USER, value: chart-follower}
            - {name: RAFTKV_PASSWORD_FILE, value: /tmp/follower.secret}
            {{- else }}
            {{- include "raftkv.env" . | nindent 12 }}
            {{- end }}
            {{- if $backup.caSecret }}
            - {name: SSL_CERT_FILE, value: /etc/raftkv/store/ca.crt}
            {{- end }}
          resources: {{ toJson $backup.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: client, mountPath: /etc/raftkv/secure, readOnly: true}
            {{- end }}
            {{- if $backup.caSecret }}
            - {name: store, mountPath: /etc/raftkv/store, readOnly: true}
            {{- end }}
            {{- if $isOnVolume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
        {{- if .Values.tls.enabled }}
        - name: login
          {{- include "raftkv.container" . | nindent 10 }}
          {{- /* While a replica is down, `secret` prints a valid secret, but exits with 3. */}}
          command:
            - sh
            - -uc
            - |
              trap exit TERM
              umask 077
              while sleep 2; do
                  [ ! -e /tmp/follower.secret ] || continue
                  raftkv-ctl secret chart-follower >/tmp/new.secret
                  [ -s /tmp/new.secret ] || continue
                  raftkv-ctl allow chart-follower backup >/dev/null && mv /tmp/new.secret /tmp/follower.secret
              done
          env:
            {{- include "raftkv.env" . | nindent 12 }}
          resources: {{ toJson (.Values.hookResources | default dict) }}
          volumeMounts:
            {{- include "raftkv.mounts" . | nindent 12 }}
        {{- end }}
      volumes:
        {{- include "raftkv.volumes" . | nindent 8 }}
        {{- if .Values.tls.enabled }}
        {{- $files := $needsCertificate | ternary (list "ca.pem" "tls.pem" "tls.key") (list "ca.pem") }}
        {{- include "raftkv.secureVolume" (dict "root" . "name" "client" "files" $files) | nindent 8 }}
        {{- end }}
        {{- with $backup.caSecret }}
        - {name: store, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- if $isOnVolume }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.existingClaim }}}}
        {{- end }}
{{- end }}
