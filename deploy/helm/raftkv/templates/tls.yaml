{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- include "raftkv.check" . }}
{{- $name := include "raftkv.fullname" . }}
{{- $secret := include "raftkv.tlsSecret" . }}
{{- $names := concat (list (printf "*.%s" (include "raftkv.podDomain" .)) "localhost") .Values.tls.extraNames }}
{{- range $service := list $name (printf "%s-redis" $name) }}
{{- $names = concat $names (include "raftkv.serviceNames" (list $ $service) | splitList ",") }}
{{- end }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- if $existing }}
{{- $issued := dig "metadata" "annotations" "raftkv/names" (join "," $names) $existing | splitList "," }}
{{- range empty .Values.tls.certificateSecret | ternary $names list }}
{{- if not (has . $issued) }}
{{- fail (printf "the certificate in the Secret %s is not valid for %s. For a new cluster, delete that Secret; otherwise see \"Certificates\" in docs/operating/kubernetes.md" $secret .) }}
{{- end }}
{{- end }}
{{- else if .Release.IsInstall }}
{{- $ca := genCA "RaftKV CA" 3650 }}
{{- /* Without a common name, the certificate can never log in as a user. */}}
{{- $pair := genSignedCert "" nil $names 3650 $ca }}
# A hook is not part of the release, so no upgrade, rollback or uninstall changes the keys.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    argocd.argoproj.io/hook: Skip  # every sync would replace the keys
    raftkv/names: {{ join "," $names | quote }}
data:
  ca.pem: {{ b64enc $ca.Cert }}
  tls.pem: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
  cluster.key: {{ randAlphaNum 44 | printf "%s\n" | b64enc }}
{{- else if lookup "v1" "Service" .Release.Namespace $name }}{{/* else this is a client-side dry run */}}
{{- fail (printf "the Secret %s is missing; restore it, or set tls.existingSecret" $secret) }}
{{- end }}
{{- end }}
