# A third group to add to the cluster of compose.yaml:
#
#   docker-compose -f compose/compose.yaml -f compose/scale.yaml up -d
#   docker exec ctl raftkv-ctl join 3:shardkv3-0:8000,shardkv3-1:8000,shardkv3-2:8000

x-scale-daemon: &daemon
  image: ${RAFTKV_IMAGE:-raftkv}
  dns_opt: ["ndots:1"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    secure-files: {condition: service_completed_successfully}
  environment:
    RAFTKV_CONTROLLERS: controller-0:8000,controller-1:8000,controller-2:8000
    RAFTKV_METRICS_LISTEN: "0.0.0.0:9000"  # for observability.yaml, which discovers this group through DNS
    RAFTKV_LOG_FORMAT: ${RAFTKV_LOG_FORMAT:-text}
    RAFTKV_PEERS: 0=shardkv3-0:8000,1=shardkv3-1:8000,2=shardkv3-2:8000
    RAFTKV_TLS_CA: /etc/raftkv/secure/ca.pem
    RAFTKV_TLS_CERT: /etc/raftkv/secure/tls.pem
    RAFTKV_TLS_KEY: /etc/raftkv/secure/tls.key
    RAFTKV_TLS_CLIENTS: optional
    RAFTKV_CLUSTER_KEY: /etc/raftkv/secure/cluster.key
    RAFTKV_AUTH: "on"
    RAFTKV_INSECURE:

services:
  shardkv3-0:
    <<: *daemon
    container_name: shardkv3-0
    command: shardkv --gid 3 --id 0
    volumes: ["shardkv3-0:/data", "secure-daemon:/etc/raftkv/secure:ro"]

  shardkv3-1:
    <<: *daemon
    container_name: shardkv3-1
    command: shardkv --gid 3 --id 1
    volumes: ["shardkv3-1:/data", "secure-daemon:/etc/raftkv/secure:ro"]

  shardkv3-2:
    <<: *daemon
    container_name: shardkv3-2
    command: shardkv --gid 3 --id 2
    volumes: ["shardkv3-2:/data", "secure-daemon:/etc/raftkv/secure:ro"]

volumes:
  shardkv3-0:
  shardkv3-1:
  shardkv3-2:
