# TLS and authentication for the third group of scale.yaml:
#
#   docker-compose -f compose/compose.yaml -f compose/secure.yaml -f compose/scale.yaml -f compose/scale-secure.yaml up -d

x-scale-secure-daemon: &daemon
  environment:
    RAFTKV_TLS_CA: /etc/raftkv/secure/ca.pem
    RAFTKV_TLS_CERT: /etc/raftkv/secure/tls.pem
    RAFTKV_TLS_KEY: /etc/raftkv/secure/tls.key
    RAFTKV_TLS_CLIENTS: optional
    RAFTKV_CLUSTER_KEY: /etc/raftkv/secure/cluster.key
    RAFTKV_AUTH: "on"
  volumes: ["secure-daemon:/etc/raftkv/secure:ro"]
  depends_on:
    secure-files: {condition: service_completed_successfully}

services:
  shardkv3-0: *daemon
  shardkv3-1: *daemon
  shardkv3-2: *daemon
