# Mutual TLS for the cluster of compose.yaml: every connection is encrypted, and requires a certificate from the cluster's CA.
#
#   docker-compose -f compose/compose.yaml -f compose/tls.yaml up --build
#
# At the first start, the `certificates` service creates a CA, a daemon certificate and a client certificate, all valid
# for ten years. Each has its key in a separate volume. Neither daemons nor clients can read the CA's key.
# Every holder of a certificate has full access; secure.yaml has users and permissions instead.

x-tls-image: &image ${RAFTKV_IMAGE:-raftkv}

x-files: &files
  RAFTKV_TLS_CERT: /tls/tls.crt
  RAFTKV_TLS_KEY: /tls/tls.key
  RAFTKV_TLS_CA: /tls/ca.crt

x-tls-daemon: &daemon
  environment: *files
  volumes: ["daemon-tls:/tls:ro"]
  depends_on: &made
    certificates: {condition: service_completed_successfully}

x-tls-client: &client
  environment: *files
  volumes: ["client-tls:/tls:ro"]
  depends_on: *made

services:
  certificates:
    image: *image
    build:
      context: ..
      args: {RAFTKV_COMPILE: "${RAFTKV_COMPILE:-1}", RAFTKV_OPTIMIZE: "${RAFTKV_OPTIMIZE:-1}"}
      labels: {raftkv.project: "${COMPOSE_PROJECT_NAME:-raftkv}"}
    container_name: certificates
    user: root
    network_mode: none
    healthcheck: {disable: true}
    tmpfs: /data
    volumes: ["ca:/ca", "daemon-tls:/daemon", "client-tls:/client"]
    entrypoint: [sh, -euc]
    command:
      - |
        [ ! -e /client/ca.crt ] || exit 0
        names=daemon
        for group in controller shardkv1 shardkv2 shardkv3 coordinator; do
            names=$$names+$$group-0+$$group-1+$$group-2
        done
        raftkv secure /ca --days 3650 --hosts $$names --clients client >/dev/null
        for folder in hosts/daemon clients/client; do
            volume=/$${folder#*/}
            cp /ca/$$folder/tls.pem $$volume/tls.crt
            cp /ca/$$folder/tls.key $$volume
            chown raftkv: $$volume/tls.key
            cp /ca/ca.pem $$volume/ca.crt
        done

  controller-0: *daemon
  controller-1: *daemon
  controller-2: *daemon
  shardkv1-0: *daemon
  shardkv1-1: *daemon
  shardkv1-2: *daemon
  shardkv2-0: *daemon
  shardkv2-1: *daemon
  shardkv2-2: *daemon
  coordinator-0: *daemon
  coordinator-1: *daemon
  coordinator-2: *daemon
  bootstrap: *client
  ctl: *client
  kv: *client
  gateway: *client

volumes:
  ca:
  daemon-tls:
  client-tls:
