{{- $name := include "raftkv.fullname" . }}
{{- /* A rollback reuses an old manifest, so the role names every pod that a cluster can have. */}}
{{- $pods := list }}
{{- $claims := list }}
{{- range $ordinal := until 128 }}
{{- $pods = append $pods (printf "%s-%d" $name $ordinal) }}
{{- $claims = append $claims (printf "data-%s-%d" $name $ordinal) }}
{{- end }}
{{- $readsStatefulSet := dict "apiGroups" (list "apps") "resources" (list "statefulsets") "verbs" (list "get") "resourceNames" (list $name) }}
{{- $jobs := list (printf "%s-hook" $name) (printf "%s-pre-upgrade" $name) (printf "%s-pre-rollback" $name) }}
{{- $argo := dict "argocd.argoproj.io/sync-wave" "-2" }}

{{- /* A Role and its binding. Takes (list $ NAME ACCOUNT COMPONENT ANNOTATIONS). The Role's rules follow. */}}
{{- define "raftkv.role" }}
{{- $root := first . }}
{{- $metadata := dict "name" (index . 1) "namespace" $root.Release.Namespace "annotations" (index . 4) }}
{{- $_ := include "raftkv.labels" (list $root (index . 3)) | fromYaml | set $metadata "labels" }}
{{- if eq (index . 1) (index . 2) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ index . 1 }}}
subjects: [{kind: ServiceAccount, name: {{ index . 2 }}, namespace: {{ $root.Release.Namespace | quote }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
{{- end }}

{{- $hook := printf "%s-hook" $name }}
{{- include "raftkv.role" (list . $hook $hook "hook" $argo) }}
  - {{ toJson $readsStatefulSet }}
  - {apiGroups: [""], resources: [pods], verbs: [get, patch, delete], resourceNames: {{ toJson $pods }}}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, patch, delete], resourceNames: {{ toJson $claims }}}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [""], resources: [configmaps], verbs: [get, patch], resourceNames: [{{ $name }}-state]}
  {{- /* Only the hook of a 0.6.0 image gets Jobs. */}}
  - {apiGroups: [batch], resources: [jobs], verbs: [get, delete], resourceNames: {{ toJson $jobs }}}

{{- $labeler := printf "%s-labeler" $name }}
{{- include "raftkv.role" (list . $labeler $labeler "labeler" dict) }}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [patch], resourceNames: {{ toJson $pods }}}

{{- include "raftkv.role" (list . $name $name "node" dict) }}
  - {{ toJson $readsStatefulSet }}
  - {apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $pods }}}
  - {apiGroups: [""], resources: [namespaces], verbs: [get], resourceNames: [{{ .Release.Namespace | quote }}]}
{{- if .Values.zones.enabled }}
{{- $role := printf "%s.%s.zone" $name .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
