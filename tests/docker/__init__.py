"""The image and `compose/`.

`make test-docker` is skipped without Docker and docker-compose, unless RAFTKV_DOCKER=required. `make test-release` adds
container faults.
"""
