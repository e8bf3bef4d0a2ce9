# syntax=docker/dockerfile:1
# One image for every deployment: `serve` for a standalone server, `run ROLE` for a process of a cluster.
#   docker build -f deploy/Dockerfile -t elanus .    (--build-arg EXTRAS=… chooses other extras)
#   docker run -p 19530:19530 -v elanus:/data -e ELANUS_ACCESS_ENABLED=true -e ELANUS_ROOT_PASSWORD elanus
# It starts only once ELANUS_ACCESS_ENABLED is given. Without passwords, publish the port on loopback:
#   docker run -p 127.0.0.1:19530:19530 -v elanus:/data -e ELANUS_ACCESS_ENABLED=false elanus
# It also takes Milvus's command, `milvus run standalone`, with its volume /var/lib/milvus.
FROM python:3.14-slim AS build
WORKDIR /source
# The dependencies come first, in the versions that the tests use, so that a change of the source reuses their layer.
# pip installs them for an empty package, which the real one then replaces.
# pip compiles the bytecode. Without it, every start on a read-only file system would take three times the CPU.
COPY pyproject.toml requirements-dev.lock ./
ARG EXTRAS=cluster,icu,japanese,kafka,languages,oidc,pinyin,pulsar,stopwords,tracing
RUN mkdir -p src/elanus \
    && echo '__version__ = "0"' > src/elanus/__init__.py \
    && echo placeholder > README.md \
    && touch LICENSE NOTICE \
    && python -m venv /opt/elanus \
    && /opt/elanus/bin/pip install --no-cache-dir --compile --constraint requirements-dev.lock ".[$EXTRAS]"
COPY README.md LICENSE NOTICE ./
COPY src src
# A container's cache is empty at each start, so the kernels are compiled into the image too.
RUN /opt/elanus/bin/pip install --no-cache-dir --compile --no-deps . \
    && /opt/elanus/bin/python -m elanus.index.native --in-package

FROM python:3.14-slim
# The user has no shell or home, and can write only the data directories and /cache (compiled kernels, cached objects).
# The base image has no bytecode for the standard library either.
# The health checks of Milvus's compose files run curl.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 10001 --no-create-home --shell /usr/sbin/nologin elanus \
    && install --directory --owner=elanus --mode=0700 /data /var/lib/milvus /cache \
    && python -m compileall -q -x '/(tests?|site-packages)/' /usr/local/lib/python3.14
COPY --from=build /opt/elanus /opt/elanus
ENV PATH=/opt/elanus/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    XDG_CACHE_HOME=/cache
USER 10001
VOLUME ["/data", "/cache"]
EXPOSE 19530 9091
STOPSIGNAL SIGTERM
# Swarm and ECS restart an unhealthy container. While the bucket is unreachable, that could undo a takeover.
HEALTHCHECK --interval=10s --timeout=15s --start-period=60s --retries=6 \
    CMD ["python", "-c", "from http.client import HTTPConnection; \
        probe = HTTPConnection('127.0.0.1:9091', timeout=10); probe.request('GET', '/healthz'); \
        reply = probe.getresponse(); raise SystemExit(reply.status != 200 and b'does not confirm' not in reply.read())"]
ENTRYPOINT ["elanus"]
CMD ["serve", "--data", "/data", "--host", "0.0.0.0"]
