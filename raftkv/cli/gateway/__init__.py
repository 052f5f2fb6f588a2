"""`raftkv http`: `command` reads the options, and runs the HTTP gateway of `raftkv/http/`."""
