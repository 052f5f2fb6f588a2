# A nightly backup. Add this file to kustomization.yaml, and give the claim a storage class that outlives the cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftkv-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 200Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftkv-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false  # RaftKV would read the injected RAFTKV_* environment variables as settings
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: raftkv
              args: [ctl, backup, /data/backups, --keep, "7"]
              env:
                - {name: RAFTKV_CONTROLLERS, value: "raftkv-controller:8000"}
              resources:
                requests: {cpu: 200m, memory: 128Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
                readOnlyRootFilesystem: true
              volumeMounts:
                - {name: backups, mountPath: /data}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: raftkv-backups}}
            - {name: tmp, emptyDir: {}}
