# The Job that restores the latest backup of backup.yaml into an empty cluster. Add both files to kustomization.yaml.
# It is wrapped in a suspended CronJob so that `kubectl apply` never starts a restore. To start one:
#   kubectl -n raftkv create job raftkv-restore --from=cronjob/raftkv-restore
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftkv-restore
spec:
  suspend: true
  schedule: "0 0 31 2 *"  # February 31: never, even if the CronJob is resumed
  jobTemplate:
    spec:
      backoffLimit: 3  # a retry resumes an interrupted restore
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
            - name: restore
              image: raftkv
              args: [ctl, restore, /data/backups]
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
