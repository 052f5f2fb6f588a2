# TLS settings for the third group of scale.yaml:
#
#   docker-compose -f compose/compose.yaml -f compose/tls.yaml -f compose/scale.yaml -f compose/scale-tls.yaml up -d

x-scale-tls-daemon: &daemon
  environment:
    RAFTKV_TLS_CERT: /tls/tls.crt
    RAFTKV_TLS_KEY: /tls/tls.key
    RAFTKV_TLS_CA: /tls/ca.crt
  volumes: ["daemon-tls:/tls:ro"]
  depends_on:
    certificates: {condition: service_completed_successfully}

services:
  shardkv3-0: *daemon
  shardkv3-1: *daemon
  shardkv3-2: *daemon
