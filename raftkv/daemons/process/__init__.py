"""The operating-system process around a daemon. Nodes share several of these modules.

    main               runs a daemon: event loop, start, graceful shutdown
    lifecycle          standard descriptors, signals and exit statuses
    fatal              fatal error messages, and whether a restart helps
    logs               logging to standard error, as text or JSON
    log_writer         the thread that writes the log, so that the event loop never blocks on it
    service_manager    systemd status notifications
    supervised         a daemon's pipes to its node, and the status that it sends there
    certificate_watch  reloads the TLS files and the cluster key, and fails readiness once the certificate has expired
    garbage            garbage collector tuning
    stalls             logs stalls of the event loop, with their cause

The simulator runs its daemons without `main` (`sim/process.py`).
"""
