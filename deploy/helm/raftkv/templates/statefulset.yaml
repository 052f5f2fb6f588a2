{{- include "raftkv.check" . }}
{{- $name := include "raftkv.fullname" . }}
{{- $selector := include "raftkv.selectorLabels" (list . "node") | fromYaml }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.nodes }}
  podManagementPolicy: Parallel  # no pod is ready until its groups have a majority
  # RollingUpdate would stop a pod while a lower-numbered one is unready. The hook restarts the pods instead.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      {{- include "raftkv.podMetadata" (list . "node") | nindent 6 }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{ toJson $selector }}
      initContainers:
        - name: zone
          {{- include "raftkv.container" . | nindent 10 }}
          command: [python, -m, raftkv.kubernetes, zone, "--machine=$(MACHINE)", --settings=/tmp/zone.toml]
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{ toJson (.Values.hookResources | default dict) }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: raftkv
          {{- include "raftkv.container" . | nindent 10 }}
          {{- $settings := deepCopy (.Values.settings | default dict) }}
          {{- with include "raftkv.maxReplicas" . }}{{ $_ := set $settings "max_replicas" . }}{{ end }}
          {{- if .Values.tls.enabled }}{{ $_ := merge $settings (dict "auth" "on" "tls_clients" "optional") }}{{ end }}
          args:
            - node
            - --listen=0.0.0.0:7000
            - --advertise=$(POD).{{ include "raftkv.podDomain" . }}:7000
            - --join=$(RAFTKV_CONTROLLERS)
            - --data-dir=/data
            - --replace-previous  # Kubernetes never starts a pod whose volume isn't mounted
            - --metrics-listen=0.0.0.0:9000
            {{- if .Values.redis.enabled }}
            - --redis-listen=0.0.0.0:6379
            {{- end }}
            {{- if .Values.auditLog }}
            - --audit-log=/proc/1/fd/1  # the container's standard output; a daemon's own leads to its node
            {{- end }}
            {{- range $key, $value := $settings }}
            - {{ printf "--%s=%s" (replace "_" "-" $key) (include "raftkv.text" $value) | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "raftkv.env" . | nindent 12 }}
            {{- if eq (.Values.tls.stage | default "") "require" }}
            {{- /* The hook sets these for one rolling restart, the stage `dial` between `accept` and `require`. */}}
            {{- range list "RAFTKV_TLS_MODE" "RAFTKV_INSECURE" }}
            - {name: {{ . }}, valueFrom: {configMapKeyRef: {name: {{ $name }}-state, key: {{ . }}, optional: true}}}
            {{- end }}
            {{- end }}
            {{- if .Values.zones.enabled }}
            - {name: RAFTKV_CONFIG, value: /tmp/zone.toml}
            {{- end }}
          ports:
            - {name: raftkv, containerPort: 7000}
            - {name: metrics, containerPort: 9000}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 12
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                command:
                  - python
                  - -m
                  - raftkv.kubernetes
                  - stop
                  - --domain={{ include "raftkv.podDomain" . }}
                  - --service={{ $name }}.{{ include "raftkv.serviceDomain" . }}.
                  - --timeout={{ sub .Values.terminationGracePeriodSeconds 45 }}
                  - --dns-cache={{ int .Values.dnsCacheSeconds }}
          resources: {{ toJson (.Values.resources | default dict) }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "raftkv.mounts" . | nindent 12 }}
      volumes:
        {{- include "raftkv.volumes" . | nindent 8 }}
  # Kubernetes refuses any change here, also by a later version of the chart.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          {{- include "raftkv.permanent" . | nindent 10 }}
          raftkv/storage: {{ include "raftkv.storage" . | quote }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftkv.labels" (list . "node") | nindent 4 }}
spec:
  minAvailable: {{ sub .Values.nodes 1 }}  # unlike maxUnavailable, this also counts pods that `kubectl scale` has removed
  selector:
    matchLabels: {{ toJson $selector }}
