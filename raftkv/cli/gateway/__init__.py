"""`raftkv http`, which runs the HTTP gateway of `raftkv/http/`."""
