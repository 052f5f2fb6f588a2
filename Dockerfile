# One image for every daemon and client: `docker build -t raftkv .`, then `docker run raftkv --help`.
# If no image registry is reachable, scripts/base-image builds a substitute for the base image.
ARG BASE_IMAGE=python:3.11-slim-bookworm

# Instructions that never change come first, so that they stay cached: each takes the classic builder seconds.
FROM ${BASE_IMAGE} AS runtime
# /data is world-writable, so that its volume works with any `--user`.
RUN useradd --uid 10001 --create-home raftkv && install --directory --owner raftkv --group raftkv --mode 1777 /data
# A daemon that listens on all addresses needs TLS and authentication, or RAFTKV_INSECURE=1.
ENV PATH=/opt/raftkv/bin:$PATH RAFTKV_LISTEN=0.0.0.0:8000 RAFTKV_DATA_DIR=/data
USER raftkv
WORKDIR /home/raftkv
VOLUME /data
EXPOSE 8000
STOPSIGNAL SIGTERM
# The command waits 5 s for the daemon. This timeout also covers Python's start, in all containers of a busy host at once.
HEALTHCHECK --interval=20s --timeout=60s --start-period=60s CMD ["raftkv", "health"]
ENTRYPOINT ["raftkv"]

FROM ${BASE_IMAGE} AS packages
# The classic builder keeps these stages: docker image prune --filter label=raftkv.stage=build
LABEL raftkv.stage=build
WORKDIR /src
COPY requirements.lock ./
RUN python3 -m venv /opt/raftkv && \
    /opt/raftkv/bin/pip install --no-cache-dir --require-hashes --only-binary :all: --requirement requirements.lock

FROM ${BASE_IMAGE} AS compiler
LABEL raftkv.stage=build
WORKDIR /src
# The official Python images include Python's headers; on plain Debian they come from python3-dev.
RUN headers=$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))') && apt-get update -qq && \
    apt-get install -qq --no-install-recommends gcc libc6-dev $([ -e "$headers/Python.h" ] || echo python3-dev) && \
    rm -rf /var/lib/apt/lists/*
COPY requirements-build.lock ./
RUN python3 -m venv /opt/build && \
    /opt/build/bin/pip install --no-cache-dir --no-compile --require-hashes --only-binary :all: \
        --requirement requirements-build.lock
COPY pyproject.toml setup.py README.md LICENSE ./
COPY raftkv raftkv
# setup.py reads both. RAFTKV_OPTIMIZE is the C optimization level: 0 compiles faster but produces slower code.
ARG RAFTKV_COMPILE=1
ARG RAFTKV_OPTIMIZE=1
RUN [ "$RAFTKV_COMPILE" = 0 ] || echo "raftkv: compiling the servers to native code, which takes about 3 minutes on" \
        "two cores. To skip this, set RAFTKV_COMPILE=0 (docker build: --build-arg RAFTKV_COMPILE=0)."; \
    /opt/build/bin/pip wheel --no-cache-dir --no-deps --no-build-isolation --wheel-dir /dist .

FROM packages AS build
COPY --from=compiler /dist /dist
# The manual is added here, to the place that it has in other wheels, so that editing a page compiles nothing.
COPY . .
RUN /opt/raftkv/bin/pip install --no-cache-dir --no-deps /dist/*.whl && \
    manual=$(echo /opt/raftkv/lib/python3*/site-packages/raftkv/cli/tools/manual/files) && \
    cp -R CHANGELOG.md CONTRIBUTING.md compose deploy docs examples "$manual" && chmod -R a+rX "$manual" && \
    scripts/start-quietly /opt/raftkv/bin && \
    /opt/raftkv/bin/pip uninstall --yes --quiet setuptools pip

FROM runtime
COPY --from=build /opt/raftkv /opt/raftkv
