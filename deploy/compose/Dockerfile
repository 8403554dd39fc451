# One image for all roles: `tallymark run --role …`, configured by TALLYMARK_* variables alone.
#
#   docker build -f deploy/compose/Dockerfile -t tallymark .        (from the repository's root)
#
# Wheels that lie in deploy/compose/wheels/ are used instead of the package index, so that a build needs no network.
# No feature of BuildKit is needed, and none is in the way.
ARG BASE_IMAGE=python:3.11-slim-bookworm

FROM ${BASE_IMAGE} AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /build
RUN python3 -m venv /opt/tallymark
ENV PATH=/opt/tallymark/bin:$PATH
COPY deploy/compose/install.sh deploy/compose/wheels* parts/
# The dependencies come first, so that a change of our own sources doesn't install them again.
COPY pyproject.toml ./
RUN sh parts/install.sh dependencies
COPY README.md LICENSE ./
COPY libs libs
COPY services services
RUN sh parts/install.sh tallymark

FROM ${BASE_IMAGE}
ENV PATH=/opt/tallymark/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    TALLYMARK_HOST=0.0.0.0 \
    TALLYMARK_ROLES_PORT=7002 \
    TALLYMARK_DATA_DIR=/var/lib/tallymark \
    TALLYMARK_TELEMETRY=0.0.0.0:9100
RUN echo 'tallymark:x:10001:10001:Tallymark:/var/lib/tallymark:/usr/sbin/nologin' >> /etc/passwd \
    && echo 'tallymark:x:10001:' >> /etc/group \
    && mkdir -p /var/lib/tallymark \
    && chown 10001:10001 /var/lib/tallymark
COPY --from=build /opt/tallymark /opt/tallymark
USER tallymark
WORKDIR /var/lib/tallymark
EXPOSE 7001 7002 7003 7080 9100 9101
STOPSIGNAL SIGTERM
# Asks the role itself whether it serves. A store that recovers a long log takes its time.
HEALTHCHECK --interval=3s --timeout=5s --start-period=60s --retries=5 CMD ["python", "-m", "tallymark_node.health"]
ENTRYPOINT ["tallymark"]
CMD ["--help"]
