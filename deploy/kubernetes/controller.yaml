# The controllers, which own the shard map.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-controller
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # replicas must resolve each other before they can become ready
  selector: {app: raftkv-controller}
  ports:
    - {name: raftkv, port: 8000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv-controller
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftkv-controller}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv-controller
spec:
  serviceName: raftkv-controller
  replicas: 3
  podManagementPolicy: Parallel  # bootstrap requires all initial members to be running
  # RollingUpdate would restart a pod while a lower-numbered one is unready, and lose the majority. Use ./rollout.
  updateStrategy:
    type: OnDelete
    rollingUpdate: null  # clears the server's default on an existing StatefulSet, which would otherwise reject OnDelete
  selector:
    matchLabels: {app: raftkv-controller}
  template:
    metadata:
      labels: {app: raftkv-controller}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftkv-controller}
      automountServiceAccountToken: false
      enableServiceLinks: false  # RaftKV would read the injected RAFTKV_* environment variables as settings
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: raftkv
          image: raftkv
          args: [controller]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: RAFTKV_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: RAFTKV_PEERS
              value: "0=raftkv-controller-0.raftkv-controller.$(NAMESPACE).svc:8000,\
                1=raftkv-controller-1.raftkv-controller.$(NAMESPACE).svc:8000,\
                2=raftkv-controller-2.raftkv-controller.$(NAMESPACE).svc:8000"
            - name: RAFTKV_CONTROLLERS
              value: "raftkv-controller-0.raftkv-controller.$(NAMESPACE).svc:8000,\
                raftkv-controller-1.raftkv-controller.$(NAMESPACE).svc:8000,\
                raftkv-controller-2.raftkv-controller.$(NAMESPACE).svc:8000"
            - {name: RAFTKV_SHARDS, value: "32"}  # for a new cluster; an existing one keeps its number
            - {name: RAFTKV_METRICS_LISTEN, value: "0.0.0.0:9000"}
          ports:
            - {name: raftkv, containerPort: 8000}
            - {name: metrics, containerPort: 9000}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/readyz?exclude=configuration", port: metrics}  # otherwise unready until the first Join
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
