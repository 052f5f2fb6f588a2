# A complete cluster: three controllers, two shard groups and three coordinators. Each replica is a container with its
# own volume, on a network reachable only from this machine. Run `docker-compose up --build` in the repository root
# (.env selects this file), then `docker exec -it kv raftkv-kv` and `docker exec -it ctl raftkv-ctl`.
#
# The groups are joined automatically when the cluster is new; set RAFTKV_BOOTSTRAP=none to join them yourself.
# RAFTKV_IMAGE sets the image name. With RAFTKV_LOG_FORMAT=json the daemons log one JSON object per line.
# `docker-compose --profile http up` adds the HTTP gateway at http://127.0.0.1:7080; RAFTKV_HTTP_PORT sets that port.

x-controllers: &controllers controller-0:8000,controller-1:8000,controller-2:8000
x-log-format: &log-format ${RAFTKV_LOG_FORMAT:-text}

# With ndots set, Docker's DNS lookup of a stopped container fails immediately. Otherwise Docker would query external
# name servers, which an internal network can't reach, and time out after 10 s.
x-image: &image
  image: ${RAFTKV_IMAGE:-raftkv}
  dns_opt: ["ndots:1"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-first-daemon: &first-daemon
  <<: *image
  restart: unless-stopped
  stop_grace_period: 30s

# The other services depend on controller-0, which builds the image.
x-daemon: &daemon
  <<: *first-daemon
  depends_on: [controller-0]

x-controller: &controller
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_PEERS: 0=controller-0:8000,1=controller-1:8000,2=controller-2:8000
  RAFTKV_LOG_FORMAT: *log-format

x-group-1: &group-1
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_PEERS: 0=shardkv1-0:8000,1=shardkv1-1:8000,2=shardkv1-2:8000
  RAFTKV_LOG_FORMAT: *log-format

x-group-2: &group-2
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_PEERS: 0=shardkv2-0:8000,1=shardkv2-1:8000,2=shardkv2-2:8000
  RAFTKV_LOG_FORMAT: *log-format

x-coordinator: &coordinator
  RAFTKV_CONTROLLERS: *controllers
  RAFTKV_PEERS: 0=coordinator-0:8000,1=coordinator-1:8000,2=coordinator-2:8000
  RAFTKV_LOG_FORMAT: *log-format

# A client container has no data and needs no graceful shutdown: it only waits for `docker exec`.
x-client: &client
  <<: *image
  restart: unless-stopped
  entrypoint: [sleep, infinity]
  stop_signal: SIGKILL
  healthcheck: {disable: true}
  tmpfs: /data
  environment: {RAFTKV_CONTROLLERS: *controllers}
  depends_on:
    bootstrap: {condition: service_completed_successfully}

services:
  controller-0:
    <<: *first-daemon
    build:
      context: ..
      args: {RAFTKV_COMPILE: "${RAFTKV_COMPILE:-1}", RAFTKV_OPTIMIZE: "${RAFTKV_OPTIMIZE:-1}"}
      labels: {raftkv.project: "${COMPOSE_PROJECT_NAME:-raftkv}"}
    container_name: controller-0
    command: controller --id 0
    environment: *controller
    volumes: ["controller-0:/data"]

  controller-1:
    <<: *daemon
    container_name: controller-1
    command: controller --id 1
    environment: *controller
    volumes: ["controller-1:/data"]

  controller-2:
    <<: *daemon
    container_name: controller-2
    command: controller --id 2
    environment: *controller
    volumes: ["controller-2:/data"]

  shardkv1-0:
    <<: *daemon
    container_name: shardkv1-0
    command: shardkv --gid 1 --id 0
    environment: *group-1
    volumes: ["shardkv1-0:/data"]

  shardkv1-1:
    <<: *daemon
    container_name: shardkv1-1
    command: shardkv --gid 1 --id 1
    environment: *group-1
    volumes: ["shardkv1-1:/data"]

  shardkv1-2:
    <<: *daemon
    container_name: shardkv1-2
    command: shardkv --gid 1 --id 2
    environment: *group-1
    volumes: ["shardkv1-2:/data"]

  shardkv2-0:
    <<: *daemon
    container_name: shardkv2-0
    command: shardkv --gid 2 --id 0
    environment: *group-2
    volumes: ["shardkv2-0:/data"]

  shardkv2-1:
    <<: *daemon
    container_name: shardkv2-1
    command: shardkv --gid 2 --id 1
    environment: *group-2
    volumes: ["shardkv2-1:/data"]

  shardkv2-2:
    <<: *daemon
    container_name: shardkv2-2
    command: shardkv --gid 2 --id 2
    environment: *group-2
    volumes: ["shardkv2-2:/data"]

  coordinator-0:
    <<: *daemon
    container_name: coordinator-0
    command: coordinator --id 0
    environment: *coordinator
    volumes: ["coordinator-0:/data"]

  coordinator-1:
    <<: *daemon
    container_name: coordinator-1
    command: coordinator --id 1
    environment: *coordinator
    volumes: ["coordinator-1:/data"]

  coordinator-2:
    <<: *daemon
    container_name: coordinator-2
    command: coordinator --id 2
    environment: *coordinator
    volumes: ["coordinator-2:/data"]

  bootstrap:
    <<: *image
    container_name: bootstrap
    healthcheck: {disable: true}
    tmpfs: /data
    environment:
      RAFTKV_BOOTSTRAP: ${RAFTKV_BOOTSTRAP:-}
      RAFTKV_CONTROLLERS: *controllers
      RAFTKV_TIMEOUT: 60
    entrypoint: [sh, -euc]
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
      [controller-0, controller-1, controller-2, shardkv1-0, shardkv1-1, shardkv1-2, shardkv2-0, shardkv2-1, shardkv2-2,
       coordinator-0, coordinator-1, coordinator-2]

  ctl: {<<: *client, container_name: ctl}

  kv: {<<: *client, container_name: kv}

  gateway:
    <<: *daemon
    profiles: [http]
    container_name: gateway
    command: http
    environment:
      RAFTKV_CONTROLLERS: *controllers
      RAFTKV_HTTP_LISTEN: 0.0.0.0:7080
      RAFTKV_HTTP_ALLOW_HOST: gateway
      RAFTKV_LOG_FORMAT: *log-format
      no_proxy: 127.0.0.1  # for the health check, in case Docker sets http_proxy
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7080/livez', timeout=5)"]
    tmpfs: /data
    ports: ["127.0.0.1:${RAFTKV_HTTP_PORT:-7080}:7080"]
    networks: [default, http]
    depends_on:
      bootstrap: {condition: service_completed_successfully}

volumes:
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
