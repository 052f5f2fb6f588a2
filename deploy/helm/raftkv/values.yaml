# The values of the RaftKV chart. docs/operating/kubernetes.md in the repository is its manual.
# "Permanent" values can't change while the release's volumes exist.

image:
  # Required: your image, built from the repository's Dockerfile. No image is published.
  repository: ""
  # The default is the chart's appVersion. To pin a digest, write 0.7.0@sha256:DIGEST.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Pods, from 3 to 128. Each runs one RaftKV node.
nodes: 3
# Shard groups. Add groups for throughput or disk space.
groups: 1
# Replicas per group: 3, 5 or 7. It can only rise.
replicas: 3
# Permanent. It caps the number of groups; allow about four shards for each group that you may ever need.
shards: 32

# Permanent, because they are part of the nodes' addresses. The default name is RELEASE-raftkv, or RELEASE if that
# contains "raftkv".
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

# Options of `raftkv node`, with _ for -. For example: {election_timeout: 1s, cache_bytes: 1073741824}
settings: {}
# Write audit records to the nodes' standard output, one JSON object per line.
auditLog: false

# Each node's volume. Use an SSD.
storage:
  size: 20Gi
  # Empty selects the default storage class.
  className: ""

# A node runs one daemon per GiB of its memory limit, and refuses further replicas. Larger caches in `settings` add to
# that GiB, and settings.max_replicas overrides the rule. In production, request as much memory as the limit, and one
# CPU per group on the node.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 6Gi}

# RaftKV assumes that pods fail independently. "preferred" lets them share a machine, for trials only.
podAntiAffinity: required
zones:
  # Spread the pods, and each group's replicas, over topology.kubernetes.io/zone. This creates a ClusterRole to read
  # that label from the Kubernetes node.
  enabled: false

tls:
  # TLS and authentication, which are permanent once they are on. With false, the pods get RAFTKV_INSECURE=1, and anyone
  # who can connect to them has full access.
  enabled: true
  # Only for a release that was installed with enabled: false. To secure it without downtime, upgrade with "accept",
  # give the clients their credentials, and upgrade with "require". Keep "require" from then on.
  stage: ""
  # A Secret with the files of a host folder from `raftkv secure`. If this is empty, the chart creates the Secret
  # NAME-tls once, with certificates that are valid for ten years, and never changes or deletes it.
  existingSecret: ""
  # Further DNS names for that certificate, such as that of a Redis load balancer.
  extraNames: []
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. existingSecret then needs only cluster.key.
  certificateSecret: ""
  # A Secret whose ca.crt has the CAs to trust, if the Secret above lacks them, or while you change the CA.
  caSecret: ""

redis:
  # Serve Redis clients through the Service NAME-redis, on port 6379.
  enabled: false
  # ClientIP or None. The default is ClientIP, except for a LoadBalancer, because some clouds refuse that.
  sessionAffinity: ""
  service:
    type: ClusterIP
    annotations: {}

http:
  # Run HTTP gateways behind the Service NAME-http. With TLS they serve HTTPS, on ports 7080 and 7443, and get only the
  # cluster's CA certificate. If settings.tls_clients is "require", they also get the nodes' certificate and its key.
  enabled: false
  replicas: 2
  # Host names that callers use besides those of the Service, such as that of an Ingress. Wildcards are not supported.
  allowedHosts: []
  # A Secret with tls.crt and tls.key for HTTPS. If this is empty and TLS is on, the chart creates the Secret NAME-https
  # once, with a certificate that is valid for ten years. Callers need its ca.crt.
  httpsSecret: ""
  # Serve plain HTTP on port 7080, which exposes callers' secrets and data, while they move to HTTPS on port 7443.
  insecure: false
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 200m, memory: 128Mi}
    limits: {memory: 1Gi}

prometheus:
  # Create the ConfigMap NAME-prometheus, which has the scrape configuration.
  enabled: false
  # Create ScrapeConfig objects for the Prometheus Operator instead.
  operator: false
  # Labels by which Prometheus selects these objects.
  labels: {}
  interval: 10s

backup:
  # s3://BUCKET/PREFIX or /backups/DIRECTORY turns on scheduled backups. Each cluster needs its own, even a restored one.
  url: ""
  # Keep a continuous backup at that URL with the Deployment NAME-follower, which replaces the schedule.
  follow: false
  schedule: "17 3 * * *"
  # The number of backups to keep, or with `follow` the number of days. Older ones are deleted.
  keep: 7
  # The rest of this section also applies to the restore.
  # A PersistentVolumeClaim of your own, which is mounted at /backups.
  existingClaim: ""
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless you use Amazon S3, AWS_ENDPOINT_URL.
  existingSecret: ""
  # A service account of your own, for a cloud's workload identity.
  serviceAccountName: ""
  # A Secret whose ca.crt has signed the store's certificate, if that CA is private.
  caSecret: ""
  # A backup needs about 25 MB of memory per group.
  resources:
    requests: {cpu: 200m, memory: 256Mi}
    limits: {memory: 2Gi}

restore:
  # A backup's URL creates the suspended CronJob NAME-restore. Nothing is restored until you create a Job from it.
  url: ""
  # Further arguments of `raftkv-ctl restore`, such as [--users, --at, "2027-01-31T10:29:00Z"].
  args: []
  # A temporary volume, which must hold the whole backup if that is in a bucket. It has the class storage.className.
  scratchSize: 20Gi

# How long clients may cache a pod's IP address. After a pod has started, no other stops for this long.
dnsCacheSeconds: 30
# A deleted or evicted pod keeps running until its groups can spare it, but at most this long, less 45 s for stopping.
terminationGracePeriodSeconds: 600
# For the hooks, `helm test`, the labeler, and the container that reads the zone.
hookResources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 512Mi}

# These apply to all pods, including those of Jobs. They meet the "restricted" Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  readOnlyRootFilesystem: true
# For OpenShift: omit runAsUser, runAsGroup and fsGroup, so that the platform assigns them.
assignedUserIds: false
allPods:
  labels: {}
  annotations: {}
nodeSelector: {}
tolerations: []

# These apply to the nodes' pods. Changing one restarts them.
podAnnotations: {}
podLabels: {}
# These apply to all pods except those of Jobs. Changing one restarts them.
priorityClassName: ""
nodeAffinity: {}
