"""Prometheus metrics and health probes: `--metrics-listen`.

    table         every metric, with its type and description
    meters        count and time the daemon's operations
    collector     renders /metrics, /livez and /readyz from the meters and the daemon's state
    exposition    the formats of these endpoints, which `node/metrics.py` also uses
    http_server   serves these endpoints

Imported only when metrics are enabled.
"""
