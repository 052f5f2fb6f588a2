# Prometheus and Grafana for the cluster of compose.yaml:
#
#   docker-compose -f compose/compose.yaml -f compose/observability.yaml up -d
#
# The RaftKV dashboard is at http://127.0.0.1:3000, and metrics and alerts are at http://127.0.0.1:9090. This file enables
# the daemons' metrics endpoint, on port 9000 of the private network; docs/reference/metrics.md lists the metrics.
# RAFTKV_GRAFANA_PORT and RAFTKV_PROMETHEUS_PORT set the host ports.

x-observability-daemon: &daemon
  environment: {RAFTKV_METRICS_LISTEN: "0.0.0.0:9000"}

services:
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

  prometheus:
    image: prom/prometheus:v3.5.0
    container_name: prometheus
    restart: unless-stopped
    dns_opt: ["ndots:1"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:${RAFTKV_PROMETHEUS_PORT:-9090}:9090"]
    networks: [default, observability]

  grafana:
    image: grafana/grafana:12.1.1
    container_name: grafana
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/raftkv.json
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/raftkv.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/raftkv.yml:ro
      - ./grafana/raftkv.json:/etc/grafana/dashboards/raftkv.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${RAFTKV_GRAFANA_PORT:-3000}:3000"]
    networks: [default, observability]
    depends_on: [prometheus]

volumes:
  prometheus:
  grafana:

# The default network is internal: a service that publishes a host port needs a second network.
networks:
  observability:
