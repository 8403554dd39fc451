# Without arguments the image runs `tallymark serve`; `run --role …` runs a role of a cluster. Variables configure both.
#
#   docker build -f deploy/compose/Dockerfile -t tallymark .        (from the repository's root)
#
# Wheels that lie in deploy/compose/wheels/ are used instead of the package index, so that a build needs no network.
# No feature of BuildKit is needed, and none is in the way.
ARG BASE_IMAGE=python:3.15-slim-bookworm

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
# Your definitions, if the repository's root has them. COPY needs one file that exists.
COPY --chown=10001:10001 LICENSE tallymark.tom[l] /etc/tallymark/
# With "root", `serve` takes over a volume that the host mounts for root, and then runs as the user tallymark.
ARG START_USER=tallymark
USER ${START_USER}
# No VOLUME is declared: an anonymous volume would hide that the operator has mounted none.
WORKDIR /var/lib/tallymark
# Only the HTTP port, because hosts and proxies choose their target from this list.
EXPOSE 7080
STOPSIGNAL SIGTERM
# Asks the server whether it is ready. A store that recovers a long log takes its time.
HEALTHCHECK --interval=3s --timeout=5s --start-period=60s --retries=5 CMD ["python", "-I", "-m", "tallymark_node.health"]
# -I keeps Python from importing modules from the working directory, which is the volume.
ENTRYPOINT ["python", "-I", "-m", "tallymark_node.container"]
CMD ["serve"]
