# TLS and authentication for all pods, from the Secret raftkv-secure. See docs/reference/older-releases.md for the steps.
# The Secret's files belong to root and to the pod's fsGroup, so mode 0440 (288) lets only the container's user in.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: raftkv-secure
    literals:
      - RAFTKV_TLS_CA=/etc/raftkv/secure/ca.pem
      - RAFTKV_TLS_CERT=/etc/raftkv/secure/tls.pem
      - RAFTKV_TLS_KEY=/etc/raftkv/secure/tls.key
      - RAFTKV_TLS_CLIENTS=optional
      - RAFTKV_CLUSTER_KEY=/etc/raftkv/secure/cluster.key
      - RAFTKV_AUTH=on
patches:
  - target: {kind: StatefulSet, name: raftkv-.*}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/envFrom
        value: [{configMapRef: {name: raftkv-secure}}]
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: secure, mountPath: /etc/raftkv/secure, readOnly: true}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: secure, secret: {secretName: raftkv-secure, defaultMode: 288}}
  - target: {kind: CronJob, name: raftkv-.*}
    patch: |
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/envFrom
        value: [{configMapRef: {name: raftkv-secure}}]
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/volumeMounts/-
        value: {name: secure, mountPath: /etc/raftkv/secure, readOnly: true}
      - op: add
        path: /spec/jobTemplate/spec/template/spec/volumes/-
        value: {name: secure, secret: {secretName: raftkv-secure, defaultMode: 288}}
