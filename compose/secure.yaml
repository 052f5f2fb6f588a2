# TLS and authentication for the cluster of compose.yaml. Use it instead of tls.yaml:
#
#   docker-compose -f compose/compose.yaml -f compose/secure.yaml up --build
#
# At the first start, `secure-files` creates a CA, a certificate that is valid for ten years, and the cluster key. Then
# `secure-admin` creates the user admin, as whom `docker exec kv raftkv-kv` and `docker exec ctl raftkv-ctl` log in. The
# volume secure-client has what a client needs: ca.pem and admin.secret. Only `secure-files` mounts the CA's key.

x-secure-daemon: &daemon
  environment: &daemon-settings
    RAFTKV_TLS_CA: /etc/raftkv/secure/ca.pem
    RAFTKV_TLS_CERT: /etc/raftkv/secure/tls.pem
    RAFTKV_TLS_KEY: /etc/raftkv/secure/tls.key
    RAFTKV_TLS_CLIENTS: optional
    RAFTKV_CLUSTER_KEY: /etc/raftkv/secure/cluster.key
    RAFTKV_AUTH: "on"
  volumes: ["secure-daemon:/etc/raftkv/secure:ro"]
  depends_on:
    secure-files: {condition: service_completed_successfully}

x-secure-client: &client
  environment:
    RAFTKV_TLS_CA: /client/ca.pem
    RAFTKV_USER: admin
    RAFTKV_PASSWORD_FILE: /client/admin.secret
  volumes: ["secure-client:/client:ro"]
  depends_on:
    secure-admin: {condition: service_completed_successfully}

x-job: &job
  image: ${RAFTKV_IMAGE:-raftkv}
  healthcheck: {disable: true}
  tmpfs: /data
  entrypoint: [sh, -euc]

services:
  secure-files:
    <<: *job
    build:
      context: ..
      args: {RAFTKV_COMPILE: "${RAFTKV_COMPILE:-1}", RAFTKV_OPTIMIZE: "${RAFTKV_OPTIMIZE:-1}"}
      labels: {raftkv.project: "${COMPOSE_PROJECT_NAME:-raftkv}"}
    container_name: secure-files
    user: root
    network_mode: none
    volumes: ["secure-ca:/ca", "secure-daemon:/etc/raftkv/secure", "secure-client:/client", "secure-trust:/trust"]
    command:
      - |
        names=daemon
        for group in controller shardkv1 shardkv2 shardkv3 coordinator; do
            names=$$names+$$group-0+$$group-1+$$group-2
        done
        raftkv secure /ca --days 3650 --hosts $$names >/dev/null
        cp /ca/hosts/daemon/* /etc/raftkv/secure
        cp /ca/ca.pem /client
        cp /ca/ca.pem /trust
        chown -R raftkv: /etc/raftkv/secure /client /trust

  # The retries and `auth on` are for an existing, open cluster: all its daemons must be up to turn authentication on.
  secure-admin:
    <<: *job
    container_name: secure-admin
    dns_opt: ["ndots:1"]
    environment:
      <<: *daemon-settings
      RAFTKV_CONTROLLERS: controller-0:8000,controller-1:8000,controller-2:8000
      RAFTKV_TIMEOUT: 60
    volumes: ["secure-daemon:/etc/raftkv/secure:ro", "secure-client:/client"]
    depends_on:
      bootstrap: {condition: service_completed_successfully}
    command:
      - |
        [ ! -e /client/admin.secret ] || exit 0
        umask 077
        for pause in 0 2 5 10 20; do
            sleep $$pause
            if raftkv-ctl secret admin >/client/new.secret && raftkv-ctl allow admin admin && raftkv-ctl auth on; then
                exec mv /client/new.secret /client/admin.secret
            fi
        done
        exit 1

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
  bootstrap: *daemon
  ctl: *client
  kv: *client

  # Each request has its own credentials, so the gateway gets only the CA certificate.
  gateway:
    <<: *client
    environment: {RAFTKV_TLS_CA: /trust/ca.pem}
    volumes: ["secure-trust:/trust:ro"]

volumes:
  secure-ca:
  secure-daemon:
  secure-client:
  secure-trust:
