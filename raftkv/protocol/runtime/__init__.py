"""Threads, signals and processors, as clients and daemons need them.

unpatched      threads, locks and `poll` that gevent and eventlet haven't replaced
native_thread  the SDK's threads, which exit before the program may fork
signal_errors  recognizes exceptions that signal handlers raise
long_work      lets blocking work report progress, so that a replica can send heartbeats
meters         tells the HTTP gateway how much memory the SDK's reads use
cpus           counts the CPUs that a process may use
wall_clock     Unix time, which the simulator replaces
"""
