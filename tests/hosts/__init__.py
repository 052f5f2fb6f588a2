"""The blocking SDK inside other programs: under gunicorn, gevent, eventlet and RQ, and interrupted by signals."""
