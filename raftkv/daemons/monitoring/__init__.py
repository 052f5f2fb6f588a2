"""What a daemon reports about itself.

    status       the reply to STATUS
    inspection/  answers operators' questions: hot keys, shard sizes, slow requests, events and clients
    metrics/     Prometheus metrics and health probes
    histogram    a low-overhead histogram, which is also used while metrics are disabled

The readiness checks are in `replica/readiness.py`.
"""
