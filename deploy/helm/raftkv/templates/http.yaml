{{- /* The gateway must never get the cluster key, so it uses neither raftkv.env nor raftkv.volumes. */}}
{{- if (.Values.http).enabled }}
{{- $http := .Values.http }}
{{- $name := printf "%s-http" (include "raftkv.fullname" .) }}
{{- $selector := include "raftkv.selectorLabels" (list . "http") | fromYaml | toJson }}
{{- $needsCertificate := eq ((.Values.settings).tls_clients | default "") "require" }}
{{- $https := include "raftkv.httpsSecret" . }}
{{- $scheme := include "raftkv.httpScheme" . }}
{{- /* While port 7080 is plain, a second container lets callers move to HTTPS one at a time. */}}
{{- $ports := dict $scheme 7080 }}
{{- if and .Values.tls.enabled (eq $scheme "http") }}{{ $_ := set $ports "https" 7443 }}{{ end }}
{{- $present := dig "spec" "ports" list (lookup "v1" "Service" .Release.Namespace $name) }}
{{- if and (eq (len $present) 1) (eq $scheme "https") (not $http.httpsSecret) }}
{{- if eq (first $present).name "http" }}
{{- include "raftkv.check" . }}
{{- fail "the gateways serve plain HTTP, and their callers would be cut off by HTTPS. Set http.insecure=true, move the callers to HTTPS on port 7443, and then remove that value; see \"The HTTP gateway\" in docs/operating/kubernetes.md" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "http") | nindent 4 }}
  annotations: {{ toJson $http.service.annotations }}
spec:
  type: {{ $http.service.type }}
  selector: {{ $selector }}
  ports:
    - {name: {{ $scheme }}, port: 7080}
    {{- if .Values.tls.enabled }}
    - {name: https-only, port: 7443, targetPort: https}
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "http") | nindent 4 }}
spec:
  replicas: {{ int $http.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "http") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30  # 10 s for preStop, and up to 15 s for the requests in progress
      {{- include "raftkv.spread" (list . "http") | trim | nindent 6 }}
      containers:
        {{- range $scheme, $port := $ports }}
        {{- /* In the stage `accept`, the callers of port 7080 need a gateway that also reaches nodes without TLS. */}}
        {{- $dialsTls := or (not (include "raftkv.isOpen" $)) (eq $port 7443) }}
        - name: {{ eq $port 7080 | ternary "http" "https" }}
          {{- include "raftkv.container" $ | nindent 10 }}
          args:
            - http
            - --listen=0.0.0.0:{{ $port }}
            - --controllers={{ include "raftkv.join" $ }}
            - --allow-host={{ include "raftkv.httpNames" $ }}
            {{- with ($.Values.settings).log_format }}
            - --log-format={{ . }}
            {{- end }}
            {{- if $dialsTls }}
            - --tls-ca=/etc/raftkv/secure/ca.pem
            {{- if $needsCertificate }}
            - --tls-cert=/etc/raftkv/secure/tls.pem
            - --tls-key=/etc/raftkv/secure/tls.key
            {{- end }}
            {{- end }}
            {{- if eq $scheme "https" }}
            - --https-cert=/etc/raftkv/https/tls.crt
            - --https-key=/etc/raftkv/https/tls.key
            {{- end }}
          {{- if or (include "raftkv.isOpen" $) (eq $scheme "http") }}
          env: [{name: RAFTKV_INSECURE, value: "1"}]
          {{- end }}
          ports:
            - {name: {{ $scheme }}, containerPort: {{ $port }}}
          {{- /* /readyz would deadlock `--wait` at the install, and remove all gateways while only the controllers are down. */}}
          {{- $get := dict "path" "/livez" "port" $scheme "scheme" (upper $scheme) | toJson }}
          livenessProbe: {httpGet: {{ $get }}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 12}
          readinessProbe: {httpGet: {{ $get }}, periodSeconds: 3, timeoutSeconds: 5}
          lifecycle:
            preStop: {exec: {command: [sleep, "10"]}}  # until the Service no longer sends new connections here
          resources: {{ toJson ($http.resources | default dict) }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $.Values.tls.enabled }}
            - {name: secure, mountPath: /etc/raftkv/secure, readOnly: true}
            {{- end }}
            {{- if eq $scheme "https" }}
            - {name: https, mountPath: /etc/raftkv/https, readOnly: true}
            {{- end }}
        {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.tls.enabled }}
        {{- $files := $needsCertificate | ternary (list "ca.pem" "tls.pem" "tls.key") (list "ca.pem") }}
        {{- include "raftkv.secureVolume" (dict "root" . "files" $files) | nindent 8 }}
        {{- end }}
        {{- with $https }}
        - {name: https, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
{{- end }}
