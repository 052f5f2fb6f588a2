{{- /* Takes (list $ NAME COMPONENT HOST_NAMES). The Secret's data follows. */}}
{{- define "raftkv.generatedSecret" }}
---
# A hook is not part of the release, so no upgrade, rollback or uninstall changes the keys.
apiVersion: v1
kind: Secret
metadata:
  name: {{ index . 1 }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list (first .) (index . 2)) | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"  # before the Job
    argocd.argoproj.io/hook: Skip  # every sync would replace the keys
    raftkv/names: {{ last . | join "," | quote }}
{{- end }}

{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- include "raftkv.check" . }}
{{- $name := include "raftkv.fullname" . }}
{{- $secret := include "raftkv.tlsSecret" . }}
{{- $names := concat (list (printf "*.%s" (include "raftkv.podDomain" .)) "localhost") .Values.tls.extraNames }}
{{- range $service := list $name (printf "%s-redis" $name) }}
{{- $names = concat $names (include "raftkv.serviceNames" (list $ $service) | splitList ",") }}
{{- end }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- $hasFiles := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | include "raftkv.hasTlsFiles" }}
{{- if $existing }}
{{- $issued := dig "metadata" "annotations" "raftkv/names" (join "," $names) $existing | splitList "," }}
{{- range empty .Values.tls.certificateSecret | ternary $names list }}
{{- if not (has . $issued) }}
{{- fail (printf "the certificate in the Secret %s is not valid for %s. For a new cluster, delete that Secret; otherwise see \"Certificates\" in docs/operating/kubernetes.md" $secret .) }}
{{- end }}
{{- end }}
{{- else if or .Release.IsInstall (and (include "raftkv.isOpen" .) (not $hasFiles)) }}
{{- $ca := genCA "RaftKV CA" 3650 }}
{{- /* Without a common name, the certificate can never log in as a user. */}}
{{- $pair := genSignedCert "" nil $names 3650 $ca }}
{{- include "raftkv.generatedSecret" (list . $secret "node" $names) }}
data:
  ca.pem: {{ b64enc $ca.Cert }}
  tls.pem: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
  cluster.key: {{ randAlphaNum 44 | printf "%s\n" | b64enc }}
{{- else if lookup "v1" "Service" .Release.Namespace $name }}{{/* else this is a client-side dry run */}}
{{- fail (printf "the Secret %s is missing; restore it, or set tls.existingSecret" $secret) }}
{{- end }}
{{- end }}

{{- /* The gateways have a CA of their own: that of the nodes may be the operator's, and otherwise its key is gone. */}}
{{- if and (include "raftkv.httpsSecret" .) (not .Values.http.httpsSecret) }}
{{- $secret := include "raftkv.httpsSecret" . }}
{{- $names := append (include "raftkv.httpNames" . | splitList ",") "localhost" }}
{{- with lookup "v1" "Secret" .Release.Namespace $secret }}
{{- $issued := dig "metadata" "annotations" "raftkv/names" (join "," $names) . | splitList "," }}
{{- range $names }}
{{- if not (has . $issued) }}
{{- fail (printf "the certificate in the Secret %s is not valid for %s. Set http.httpsSecret, or delete that Secret to get a new certificate and CA" $secret .) }}
{{- end }}
{{- end }}
{{- else }}
{{- $ca := genCA "RaftKV HTTP CA" 3650 }}
{{- $pair := genSignedCert "RaftKV HTTP gateway" nil $names 3650 $ca }}
{{- include "raftkv.generatedSecret" (list . $secret "http" $names) }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
{{- end }}
{{- end }}
