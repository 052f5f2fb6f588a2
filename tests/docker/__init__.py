"""The image, `compose/` and `deploy/kubernetes`.

`make test-docker` is skipped without Docker and docker-compose, unless RAFTKV_DOCKER=required. `make test-release` adds
container faults.
"""
