{{- define "raftkv.name" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{- define "raftkv.fullname" -}}
{{- $name := include "raftkv.name" . }}
{{- .Values.fullnameOverride | default (contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name)) }}
{{- end }}

{{/* What follows a Service's name in its host name. */}}
{{- define "raftkv.serviceDomain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* A Service's host names, separated by commas. Takes (list $ SERVICE). */}}
{{- define "raftkv.serviceNames" -}}
{{- $short := printf "%s.%s" (last .) (first .).Release.Namespace }}
{{- last . }},{{ $short }},{{ $short }}.svc,{{ last . }}.{{ include "raftkv.serviceDomain" (first .) }}
{{- end }}

{{/* What follows a pod's name in its host name. */}}
{{- define "raftkv.podDomain" -}}
{{ include "raftkv.fullname" . }}-nodes.{{ include "raftkv.serviceDomain" . }}
{{- end }}

{{/* The first nodes, where the controllers run. Unlike the Service, these names also resolve while no pod is ready. */}}
{{- define "raftkv.join" -}}
{{- range $ordinal := until (int .Values.replicas) }}
{{- if $ordinal }},{{ end }}{{ include "raftkv.fullname" $ }}-{{ $ordinal }}.{{ include "raftkv.podDomain" $ }}:7000
{{- end }}
{{- end }}

{{- define "raftkv.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "raftkv.fullname" .)) }}
{{- end }}

{{/* The Secret of the gateways' certificate; empty if they serve no HTTPS. */}}
{{- define "raftkv.httpsSecret" -}}
{{- if (.Values.http).enabled }}
{{- .Values.http.httpsSecret | default (.Values.tls.enabled | ternary (printf "%s-https" (include "raftkv.fullname" .)) "") }}
{{- end }}
{{- end }}

{{/* Not empty if the nodes serve clients that have neither TLS nor credentials. */}}
{{- define "raftkv.isOpen" -}}
{{ if or (not .Values.tls.enabled) (eq (.Values.tls.stage | default "") "accept") }}true{{ end }}
{{- end }}

{{/* The scheme of the gateways' port 7080. */}}
{{- define "raftkv.httpScheme" -}}
{{ if or .Values.http.insecure (and (include "raftkv.isOpen" .) (not .Values.http.httpsSecret)) }}http{{ else }}https{{ end }}
{{- end }}

{{/* The host names of the gateways, separated by commas. */}}
{{- define "raftkv.httpNames" -}}
{{ include "raftkv.serviceNames" (list . (printf "%s-http" (include "raftkv.fullname" .))) | prepend .Values.http.allowedHosts | join "," }}
{{- end }}

{{/* These three take (list $ COMPONENT). */}}
{{- define "raftkv.selectorLabels" -}}
app.kubernetes.io/name: {{ include "raftkv.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "raftkv.labels" -}}
{{- $root := first . -}}
{{ include "raftkv.selectorLabels" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "raftkv.podMetadata" -}}
{{- $values := (first .).Values }}
{{- $labels := include "raftkv.labels" . | fromYaml }}
{{- $annotations := dict }}
{{- if eq (last .) "node" }}
{{- $labels = merge $labels ($values.podLabels | default dict) }}
{{- $annotations = merge (dict "kubectl.kubernetes.io/default-container" "raftkv") ($values.podAnnotations | default dict) }}
{{- end }}
{{- $defaults := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "tmp" }}
{{- if eq (last .) "test" }}{{ $_ := set $annotations "helm.sh/hook" "test" }}{{ end -}}
labels: {{ merge $labels (($values.allPods).labels | default dict) | toJson }}
annotations: {{ merge $annotations (($values.allPods).annotations | default dict) $defaults | toJson }}
{{- end }}

{{/* Helm reads all numbers as floats, and would print large ones with an exponent. */}}
{{- define "raftkv.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- define "raftkv.bytes" -}}
{{- $text := include "raftkv.text" . }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $number := regexFind "^[0-9]+(\\.[0-9]+)?" $text }}
{{- $unit := get $units (trimPrefix $number $text) }}
{{- if not (and $number $unit) }}{{ fail (printf "%q is not a size such as 512Mi or 6Gi" $text) }}{{ end }}
{{- mulf $number $unit | int64 }}
{{- end }}

{{/* docs/operating/sizing.md allows 1 GiB for a daemon, of which 128 MiB are its block cache and 32 MiB its watch history. */}}
{{- define "raftkv.daemonBytes" -}}
{{- $settings := .Values.settings | default dict }}
{{- add 905969664 (max 134217728 (int64 $settings.cache_bytes)) (max 33554432 (int64 $settings.watch_history_bytes)) }}
{{- end }}

{{/* The most daemons on a node; empty if there is no limit. */}}
{{- define "raftkv.maxReplicas" -}}
{{- $given := (.Values.settings).max_replicas }}
{{- $limit := ((.Values.resources).limits).memory }}
{{- if $given }}{{ int $given }}
{{- else if $limit }}{{ div (include "raftkv.bytes" $limit) (include "raftkv.daemonBytes" .) }}
{{- end }}
{{- end }}

{{/* The fields that all pods, containers, environments and volume lists share. */}}
{{- define "raftkv.pod" -}}
enableServiceLinks: false  # RaftKV would read the injected RAFTKV_* environment variables as settings
{{- $context := .Values.podSecurityContext | default dict }}
securityContext: {{ .Values.assignedUserIds | default false | ternary (omit $context "runAsUser" "runAsGroup" "fsGroup") $context | toJson }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* For Deployments. Takes (list $ COMPONENT). */}}
{{- define "raftkv.spread" -}}
{{- with (first .).Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
affinity:
  {{- with (first .).Values.nodeAffinity }}
  nodeAffinity: {{ toJson . }}
  {{- end }}
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {{ include "raftkv.selectorLabels" . | fromYaml | toJson }}}
{{- end }}

{{- define "raftkv.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson (.Values.securityContext | default dict) }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "raftkv.env" -}}
- {name: RAFTKV_CONTROLLERS, value: {{ include "raftkv.join" . | quote }}}
{{- if .Values.tls.enabled }}
- {name: RAFTKV_TLS_CA, value: /etc/raftkv/secure/ca.pem}
- {name: RAFTKV_TLS_CERT, value: /etc/raftkv/secure/tls.pem}
- {name: RAFTKV_TLS_KEY, value: /etc/raftkv/secure/tls.key}
- {name: RAFTKV_CLUSTER_KEY, value: /etc/raftkv/secure/cluster.key}
{{- end }}
{{- if include "raftkv.isOpen" . }}
- {name: RAFTKV_INSECURE, value: "1"}  # not the option, which 0.6.0 would refuse
{{- if .Values.tls.enabled }}
- {name: RAFTKV_TLS_MODE, value: accept}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftkv.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.tls.enabled }}
- {name: secure, mountPath: /etc/raftkv/secure, readOnly: true}
{{- end }}
{{- end }}

{{- define "raftkv.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- if .Values.tls.enabled }}
{{ include "raftkv.secureVolume" (dict "root" .) }}
{{- end }}
{{- end }}

{{/* The Secret and the key from which each TLS file comes. */}}
{{- define "raftkv.secureFiles" -}}
{{- $own := include "raftkv.tlsSecret" . | quote }}
{{- $issued := .Values.tls.certificateSecret }}
{{- $ca := .Values.tls.caSecret | default $issued -}}
ca.pem: [{{ if $ca }}{{ quote $ca }}, ca.crt{{ else }}{{ $own }}, ca.pem{{ end }}]
tls.pem: [{{ if $issued }}{{ quote $issued }}, tls.crt{{ else }}{{ $own }}, tls.pem{{ end }}]
tls.key: [{{ if $issued }}{{ quote $issued }}{{ else }}{{ $own }}{{ end }}, tls.key]
cluster.key: [{{ $own }}, cluster.key]
{{- end }}

{{/* Takes a dict of root, and perhaps name, files and isOptional. One source per Secret keeps a certificate with its key. */}}
{{- define "raftkv.secureVolume" -}}
{{- $items := dict }}
{{- range $file, $source := include "raftkv.secureFiles" .root | fromYaml }}
{{- if or (not $.files) (has $file $.files) }}
{{- $_ := append (get $items (first $source) | default list) (dict "key" (last $source) "path" $file) | set $items (first $source) }}
{{- end }}
{{- end -}}
- name: {{ .name | default "secure" }}
  projected:
    defaultMode: 288  # 0440
    sources:
      {{- range $secret, $keys := $items }}
      - secret: {name: {{ quote $secret }}, items: {{ toJson $keys }}{{ if $.isOptional }}, optional: true{{ end }}}
      {{- end }}
{{- end }}
