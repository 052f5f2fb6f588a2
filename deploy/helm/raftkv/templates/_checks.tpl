{{/* Refuses values before Helm changes anything. `lookup` finds nothing in a rendered chart; there the hook checks. */}}

{{/*
The permanent values. They are recorded on the claims, because those outlive the release. The claim template can't
change, so with tls.stage it keeps saying that TLS is off, and the hook corrects that on the claims.
*/}}
{{- define "raftkv.permanent" -}}
raftkv/name: {{ include "raftkv.fullname" . | quote }}
raftkv/nameOverride: {{ include "raftkv.name" . | quote }}
raftkv/clusterDomain: {{ .Values.clusterDomain | quote }}
raftkv/shards: {{ int .Values.shards | quote }}
raftkv/tls.enabled: {{ and .Values.tls.enabled (empty .Values.tls.stage) | quote }}
{{- end }}

{{/* The hook checks this too, because a rollback renders nothing. */}}
{{- define "raftkv.storage" -}}
{{ include "raftkv.bytes" .Values.storage.size }}/{{ .Values.storage.className }}
{{- end }}

{{- define "raftkv.waysOn" -}}
This release runs without TLS and authentication. To secure it without downtime, set tls.enabled=true and tls.stage=accept. To keep it open to anyone who can connect, set tls.enabled=false. See "Secure an open release" in docs/operating/kubernetes.md
{{- end }}

{{- define "raftkv.check" -}}
{{- include "raftkv.checkValues" . }}
{{- include "raftkv.checkMemory" . }}
{{- include "raftkv.checkExisting" . }}
{{- end }}

{{- define "raftkv.checkValues" -}}
{{- $name := include "raftkv.fullname" . }}
{{- $nodes := int .Values.nodes }}
{{- if not .Values.image.repository }}
{{- fail "image.repository is required, because no image is published; build and push your own, as \"Install\" in docs/operating/kubernetes.md describes" }}
{{- end }}
{{- /* With --reuse-values, the defaults of 0.6.0, which lack tls.stage, look like the operator's own values. */}}
{{- if not (hasKey .Values.tls "stage") }}
{{- if not .Values.tls.enabled }}
{{- fail (printf "--reuse-values would keep the old chart's default of no TLS, so use --reset-then-reuse-values instead. %s" (include "raftkv.waysOn" .)) }}
{{- else if eq .Values.image.repository "raftkv" }}
{{- fail "--reuse-values would keep the old chart's default image, which is not ours; use --reset-then-reuse-values instead, and set image.repository" }}
{{- end }}
{{- end }}
{{- if lt $nodes 3 }}
{{- fail (printf "nodes is %d, but a cluster needs at least 3, so that it survives the loss of one" $nodes) }}
{{- end }}
{{- if lt $nodes (int .Values.replicas) }}
{{- fail (printf "nodes is %d, but %d replicas per group need as many nodes" $nodes (int .Values.replicas)) }}
{{- end }}
{{- if gt (int .Values.groups) (int .Values.shards) }}
{{- fail (printf "groups is %d, but there are only %d shards" (int .Values.groups) (int .Values.shards)) }}
{{- end }}
{{- if not (kindIs "string" (printf "name: %s" $name | fromYaml).name) }}
{{- fail (printf "the name %q is not a string in YAML; set fullnameOverride" $name) }}
{{- end }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,42}[a-z0-9])?$" $name) }}
{{- fail (printf "the name %q must start with a letter, and have at most 44 lowercase letters, digits and inner hyphens; set fullnameOverride" $name) }}
{{- end }}
{{- if and (not .Values.tls.enabled) (or .Values.tls.stage .Values.tls.existingSecret .Values.tls.certificateSecret .Values.tls.caSecret .Values.tls.extraNames (.Values.settings).tls_clients) }}
{{- fail "TLS values are set, but TLS and authentication would be off; set tls.enabled=true" }}
{{- end }}
{{- if and .Values.backup.follow (not .Values.backup.url) }}
{{- fail "backup.follow needs backup.url" }}
{{- end }}
{{- if and .Values.prometheus.operator (not .Values.prometheus.enabled) }}
{{- fail "prometheus.operator needs prometheus.enabled=true" }}
{{- end }}
{{- end }}

{{- define "raftkv.checkMemory" -}}
{{- $request := ((.Values.resources).requests).memory }}
{{- $limit := ((.Values.resources).limits).memory }}
{{- if and $request $limit (gt (include "raftkv.bytes" $request | int64) (include "raftkv.bytes" $limit | int64)) }}
{{- fail (printf "resources.requests.memory is %v, which exceeds resources.limits.memory, %v" $request $limit) }}
{{- end }}
{{- with include "raftkv.maxReplicas" . }}
{{- /* The controllers and one coordinator group are necessary. Further coordinator groups appear only if they fit. */}}
{{- $daemons := mul (add $.Values.groups 2) $.Values.replicas }}
{{- $needed := div (add $daemons $.Values.nodes -1) $.Values.nodes }}
{{- if lt (int .) $needed }}
{{- $gib := div (add (mul $needed (include "raftkv.daemonBytes" $)) 1073741823) 1073741824 }}
{{- $advice := empty ($.Values.settings).max_replicas | ternary (printf "resources.limits.memory to %dGi" $gib) (printf "settings.max_replicas to %d" $needed) }}
{{- fail (printf "the groups, controllers and coordinators need %d daemons on each of %d nodes, but only %s fit; raise %s, or add nodes" $needed (int $.Values.nodes) . $advice) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftkv.checkExisting" -}}
{{- $name := include "raftkv.fullname" . }}
{{- $records := list }}
{{- $present := dict }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" .) $.Release.Name }}
{{- $records = concat $records (.spec.volumeClaimTemplates | default list) }}
{{- end }}
{{- if eq .metadata.name $name }}{{ $present = . }}{{ end }}
{{- end }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $isNamed := regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name }}
{{- $isLabelled := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" .) $.Release.Name }}
{{- if and (or $isNamed $isLabelled) (not .metadata.deletionTimestamp) }}
{{- $records = append $records . }}
{{- $ordinal := regexFind "[0-9]+$" .metadata.name | int }}
{{- if and $isNamed $.Release.IsInstall (ge $ordinal (int $.Values.nodes)) }}
{{- fail (printf "the claim %s of an earlier install may hold data that %d nodes would lack; install with as many nodes as before, and shrink afterwards. For a new cluster, delete all the old claims" .metadata.name (int $.Values.nodes)) }}
{{- end }}
{{- end }}
{{- end }}
{{- include "raftkv.checkTls" (dict "root" . "records" $records "present" $present) }}
{{- range $record := $records }}
{{- range $key, $value := omit (include "raftkv.permanent" $ | fromYaml) "raftkv/tls.enabled" }}
{{- $was := dig "metadata" "annotations" $key $value $record }}
{{- if ne $was $value }}
{{- fail (printf "%s can't change from %q to %q, because it is permanent for the data in this release's volumes. Keep the old value, or restore a backup into a new release. To discard the data instead, see \"Uninstall\" in docs/operating/kubernetes.md" (trimPrefix "raftkv/" $key) $was $value) }}
{{- end }}
{{- end }}
{{- end }}
{{- range (($present.spec).volumeClaimTemplates | default list) }}
{{- $size := .spec.resources.requests.storage }}
{{- $class := .spec.storageClassName | default "" }}
{{- if ne (dig "metadata" "annotations" "raftkv/storage" "" .) (include "raftkv.storage" $) }}
{{- fail (printf "Kubernetes can't change a StatefulSet's storage, which has size %s and className %q; see \"Larger volumes\" in docs/operating/kubernetes.md" $size $class) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a dict of root, the records of the permanent values, and the present StatefulSet. */}}
{{- define "raftkv.checkTls" -}}
{{- $tls := .root.Values.tls }}
{{- $recorded := list }}
{{- range .records }}{{ $recorded = dig "metadata" "annotations" "raftkv/tls.enabled" "" . | append $recorded }}{{ end }}
{{- if has "true" $recorded }}
{{- if include "raftkv.isOpen" .root }}
{{- fail "this release requires TLS and authentication, which is permanent, so tls.enabled can't be false, and tls.stage can't be accept" }}
{{- end }}
{{- range (.present.spec).volumeClaimTemplates }}
{{- $wasOpen := eq (dig "metadata" "annotations" "raftkv/tls.enabled" "" .) "false" }}
{{- if ne $wasOpen (not (empty $tls.stage)) }}
{{- fail ($wasOpen | ternary "this release was secured in place, so keep tls.stage=require" "this release was installed with TLS, so omit tls.stage") }}
{{- end }}
{{- end }}
{{- else if and (has "false" $recorded) (not (include "raftkv.isOpen" .root)) }}
{{- if not (include "raftkv.hasTlsFiles" .present) }}
{{- fail (include "raftkv.waysOn" .) }}
{{- else if not $tls.stage }}
{{- fail "this release is being secured; keep tls.stage=accept, or finish with tls.stage=require" }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a StatefulSet, which may be empty. */}}
{{- define "raftkv.hasTlsFiles" -}}
{{ range dig "spec" "template" "spec" "volumes" list . }}{{ if eq .name "secure" }}true{{ end }}{{ end }}
{{- end }}
