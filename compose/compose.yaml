# A complete cluster: three controllers, two shard groups and three coordinators. Each replica is a container with its
# own volume, on a network reachable only from this machine. Run `docker-compose up --build` in the repository root
# (.env selects this file), then `docker exec -it kv raftkv-kv` and `docker exec -it ctl raftkv-ctl`.
#
# Every connection needs TLS and a login. `secure-files` creates the certificates and the cluster key, and
# `secure-admin` the user admin, as whom `kv` and `ctl` log in. The volume secure-client has what a client needs: ca.pem
# and admin.secret. The jobs run at every `up`, and do only what is missing, so they also finish an interrupted start.
#
# The groups are joined automatically when the cluster is new; set RAFTKV_BOOTSTRAP=none to join them yourself.
# RAFTKV_IMAGE sets the image name. With RAFTKV_LOG_FORMAT=json the daemons log one JSON object per line.
# `docker-compose --profile http up` adds the HTTP gateway at https://127.0.0.1:7080; RAFTKV_HTTP_PORT sets that port.
# `docker-compose --profile backup up` adds a continuous backup; docs/operating/containers.md lists its variables.

x-controllers: &controllers controller-0:8000,controller-1:8000,controller-2:8000
x-log-format: &log-format ${RAFTKV_LOG_FORMAT:-text}

# With ndots set, Docker's DNS lookup of a stopped container fails immediately. Otherwise Docker would query external
# name servers, which an internal network can't reach, and time out after 10 s.
x-image: &image
  image: ${RAFTKV_IMAGE:-raftkv}
  dns_opt: ["ndots:1"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-job: &job
  <<: *image
  healthcheck: {disable: true}
  tmpfs: /data
  entrypoint: [sh, -euc]

x-daemon: &daemon
  <<: *image
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    secure-files: {condition: service_completed_successfully}

x-daemon-files: &daemon-files secure-daemon:/etc/raftkv/secure:ro

x-daemon-settings: &daemon-settings
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_LOG_FORMAT: *log-format
  RAFTKV_TLS_CA: /etc/raftkv/secure/ca.pem
  RAFTKV_TLS_CERT: /etc/raftkv/secure/tls.pem
  RAFTKV_TLS_KEY: /etc/raftkv/secure/tls.key
  RAFTKV_TLS_CLIENTS: optional
  RAFTKV_CLUSTER_KEY: /etc/raftkv/secure/cluster.key
  RAFTKV_AUTH: "on"
  RAFTKV_INSECURE:  # from your environment; lets daemons start on open data, so that secure-admin can secure it

x-controller: &controller
  <<: *daemon-settings
  RAFTKV_PEERS: 0=controller-0:8000,1=controller-1:8000,2=controller-2:8000

x-group-1: &group-1
  <<: *daemon-settings
  RAFTKV_PEERS: 0=shardkv1-0:8000,1=shardkv1-1:8000,2=shardkv1-2:8000

x-group-2: &group-2
  <<: *daemon-settings
  RAFTKV_PEERS: 0=shardkv2-0:8000,1=shardkv2-1:8000,2=shardkv2-2:8000

x-coordinator: &coordinator
  <<: *daemon-settings
  RAFTKV_PEERS: 0=coordinator-0:8000,1=coordinator-1:8000,2=coordinator-2:8000

x-client-settings: &client-settings
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_TLS_CA: /client/ca.pem
  RAFTKV_USER: admin
  RAFTKV_PASSWORD_FILE: /client/admin.secret

x-backup-place: &backup-place ${RAFTKV_BACKUP_PLACE:-/backups/kv}
x-backups: &backups ${RAFTKV_BACKUP_DIR:-backups}:/backups

# A client container has no data and needs no graceful shutdown: it only waits for `docker exec`.
x-client: &client
  <<: *job
  restart: unless-stopped
  entrypoint: [sleep, infinity]
  stop_signal: SIGKILL
  environment: *client-settings
  volumes: ["secure-client:/client:ro"]
  depends_on:
    bootstrap: {condition: service_completed_successfully}

services:
  # All other services depend on this one, which builds the image. No other mounts the CA's key.
  secure-files:
    <<: *job
    build:
      context: ..
      args: {RAFTKV_COMPILE: "${RAFTKV_COMPILE:-1}", RAFTKV_OPTIMIZE: "${RAFTKV_OPTIMIZE:-1}"}
      labels: {raftkv.project: "${COMPOSE_PROJECT_NAME:-raftkv}"}
    container_name: secure-files
    user: root
    network_mode: none
    volumes: ["secure-ca:/ca", "secure-daemon:/daemon", "secure-gateway:/gateway", "secure-client:/client"]
    command:
      - |
        names=daemon
        for group in controller shardkv1 shardkv2 shardkv3 coordinator; do
            names=$$names+$$group-0+$$group-1+$$group-2
        done
        RAFTKV_CONFIG= raftkv secure /ca --days 3650 --hosts $$names,gateway >/dev/null
        for file in ca.pem tls.pem tls.key; do
            cp /ca/hosts/daemon/$$file /daemon
            cp /ca/hosts/gateway/$$file /gateway
        done
        cp /ca/hosts/daemon/cluster.key /daemon
        cp /ca/ca.pem /client
        chown -R raftkv: /daemon /gateway /client

  controller-0:
    <<: *daemon
    container_name: controller-0
    command: controller --id 0
    environment: *controller
    volumes: ["controller-0:/data", *daemon-files]

  controller-1:
    <<: *daemon
    container_name: controller-1
    command: controller --id 1
    environment: *controller
    volumes: ["controller-1:/data", *daemon-files]

  controller-2:
    <<: *daemon
    container_name: controller-2
    command: controller --id 2
    environment: *controller
    volumes: ["controller-2:/data", *daemon-files]

  shardkv1-0:
    <<: *daemon
    container_name: shardkv1-0
    command: shardkv --gid 1 --id 0
    environment: *group-1
    volumes: ["shardkv1-0:/data", *daemon-files]

  shardkv1-1:
    <<: *daemon
    container_name: shardkv1-1
    command: shardkv --gid 1 --id 1
    environment: *group-1
    volumes: ["shardkv1-1:/data", *daemon-files]

  shardkv1-2:
    <<: *daemon
    container_name: shardkv1-2
    command: shardkv --gid 1 --id 2
    environment: *group-1
    volumes: ["shardkv1-2:/data", *daemon-files]

  shardkv2-0:
    <<: *daemon
    container_name: shardkv2-0
    command: shardkv --gid 2 --id 0
    environment: *group-2
    volumes: ["shardkv2-0:/data", *daemon-files]

  shardkv2-1:
    <<: *daemon
    container_name: shardkv2-1
    command: shardkv --gid 2 --id 1
    environment: *group-2
    volumes: ["shardkv2-1:/data", *daemon-files]

  shardkv2-2:
    <<: *daemon
    container_name: shardkv2-2
    command: shardkv --gid 2 --id 2
    environment: *group-2
    volumes: ["shardkv2-2:/data", *daemon-files]

  coordinator-0:
    <<: *daemon
    container_name: coordinator-0
    command: coordinator --id 0
    environment: *coordinator
    volumes: ["coordinator-0:/data", *daemon-files]

  coordinator-1:
    <<: *daemon
    container_name: coordinator-1
    command: coordinator --id 1
    environment: *coordinator
    volumes: ["coordinator-1:/data", *daemon-files]

  coordinator-2:
    <<: *daemon
    container_name: coordinator-2
    command: coordinator --id 2
    environment: *coordinator
    volumes: ["coordinator-2:/data", *daemon-files]

  # A new cluster starts with authentication on. An existing, open one can turn it on once all its daemons are up.
  secure-admin:
    <<: *job
    container_name: secure-admin
    environment:
      RAFTKV_CONTROLLERS: *controllers
      RAFTKV_TLS_CA: /client/ca.pem
      RAFTKV_TIMEOUT: 60
    volumes: [*daemon-files, "secure-client:/client"]
    command:
      - |
        as_admin() { raftkv-ctl --user admin --password-file /client/admin.secret "$$@"; }
        with_key() { raftkv-ctl --cluster-key /etc/raftkv/secure/cluster.key "$$@"; }
        is_refused() { as_admin auth >/dev/null; [ $$? = 1 ]; }
        advise() {
            echo 'secure-admin: this needs all daemons; see `docker-compose logs`, and run `docker-compose up` again.'
            echo 'If the cluster has a third group, pass `-f compose/compose.yaml -f compose/scale.yaml`.'
            echo 'If daemons exit because authentication is off, run `RAFTKV_INSECURE=1 docker-compose up -d` once.'
        }
        trap '[ $$? = 0 ] || advise >&2' EXIT
        mode=$$(with_key auth --timeout 180)
        if [ ! -s /client/admin.secret ] || is_refused; then
            umask 077
            with_key secret admin >/client/new.secret
            with_key allow admin admin
            mv /client/new.secret /client/admin.secret
        fi
        [ "$$mode" != on ] || exit 0
        deadline=$$(($$(date +%s) + 120))
        until with_key auth on; do
            [ $$(date +%s) -lt $$deadline ] || exit 1
            sleep 2
        done
    depends_on:
      [controller-0, controller-1, controller-2, shardkv1-0, shardkv1-1, shardkv1-2, shardkv2-0, shardkv2-1, shardkv2-2,
       coordinator-0, coordinator-1, coordinator-2]

  bootstrap:
    <<: *job
    container_name: bootstrap
    environment:
      <<: *client-settings
      RAFTKV_BOOTSTRAP: ${RAFTKV_BOOTSTRAP:-}
      RAFTKV_TIMEOUT: 60
    volumes: ["secure-client:/client:ro"]
    command:
      - |
        [ "$$RAFTKV_BOOTSTRAP" != none ] || exit 0
        config=$$(raftkv-ctl query)
        case $$config in
        "Config #0:"*)
            raftkv-ctl join \
                1:shardkv1-0:8000,shardkv1-1:8000,shardkv1-2:8000 \
                2:shardkv2-0:8000,shardkv2-1:8000,shardkv2-2:8000
            ;;
        esac
    depends_on:
      secure-admin: {condition: service_completed_successfully}

  ctl: {<<: *client, container_name: ctl}

  kv: {<<: *client, container_name: kv}

  # Each request has its own credentials, so the gateway has neither a login nor the cluster key.
  gateway:
    <<: *daemon
    profiles: [http]
    container_name: gateway
    command: http
    environment:
      RAFTKV_CONTROLLERS: *controllers
      RAFTKV_HTTP_LISTEN: 0.0.0.0:7080
      RAFTKV_HTTP_ALLOW_HOST: gateway
      RAFTKV_HTTPS_CERT: /gateway/tls.pem
      RAFTKV_HTTPS_KEY: /gateway/tls.key
      RAFTKV_TLS_CA: /gateway/ca.pem
      RAFTKV_LOG_FORMAT: *log-format
      SSL_CERT_FILE: /gateway/ca.pem  # for the health check
      no_proxy: 127.0.0.1  # for the health check, in case Docker sets https_proxy
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('https://127.0.0.1:7080/livez', timeout=5)"]
    tmpfs: /data
    volumes: ["secure-gateway:/gateway:ro"]
    ports: ["127.0.0.1:${RAFTKV_HTTP_PORT:-7080}:7080"]
    networks: [default, http]
    depends_on:
      bootstrap: {condition: service_completed_successfully}

  # Creates the follower's user, which may only make backups, and its directory.
  secure-follower:
    <<: *job
    profiles: [backup]
    container_name: secure-follower
    user: root
    environment:
      <<: *client-settings
      RAFTKV_TIMEOUT: 60
      PLACE: *backup-place
    volumes: ["secure-client:/client:ro", "secure-follower:/follower", *backups]
    command:
      - |
        case $$PLACE in
        s3://*) ;;
        /backups/?*) install -d -o raftkv -g raftkv -m 700 "$$PLACE" ;;
        *) echo "RAFTKV_BACKUP_PLACE is $$PLACE, but must be s3://BUCKET/PREFIX or /backups/NAME" >&2; exit 2 ;;
        esac
        is_refused() { raftkv-ctl --user follower --password-file /follower/follower.secret auth >/dev/null; [ $$? = 1 ]; }
        cp /client/ca.pem /follower
        if [ ! -s /follower/follower.secret ] || is_refused; then
            umask 077
            raftkv-ctl secret follower >/follower/new.secret
            raftkv-ctl allow follower backup
            mv /follower/new.secret /follower/follower.secret
        fi
        chown -R raftkv: /follower
    depends_on:
      bootstrap: {condition: service_completed_successfully}

  follower:
    <<: *image
    profiles: [backup]
    container_name: follower
    restart: unless-stopped
    command: [ctl, backup, *backup-place, --follow, --keep, "${RAFTKV_BACKUP_DAYS:-7}"]
    env_file: ${RAFTKV_BACKUP_ENV_FILE:-.env}  # Compose requires a file that exists
    environment:
      RAFTKV_CONTROLLERS: *controllers
      RAFTKV_TLS_CA: /follower/ca.pem
      RAFTKV_USER: follower
      RAFTKV_PASSWORD_FILE: /follower/follower.secret
      TMPDIR: /data
    healthcheck: {disable: true}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: /data
    volumes: ["secure-follower:/follower:ro", *backups]
    networks: [default, backup]
    depends_on:
      secure-follower: {condition: service_completed_successfully}

volumes:
  backups:
  secure-ca:
  secure-daemon:
  secure-gateway:
  secure-follower:
  secure-client:
  controller-0:
  controller-1:
  controller-2:
  shardkv1-0:
  shardkv1-1:
  shardkv1-2:
  shardkv2-0:
  shardkv2-1:
  shardkv2-2:
  coordinator-0:
  coordinator-1:
  coordinator-2:

networks:
  default:
    internal: true
  # Only for the gateway, because an internal network can't publish a port.
  http:
  # Only for the follower, because an internal network can't reach a bucket.
  backup:
