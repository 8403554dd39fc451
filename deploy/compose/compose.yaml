# A replicated cluster on one machine: three etcd members, three stores, two gateways, two query nodes, two
# instances of the alerts role, and the HTTP API.
#
#   docker compose -f deploy/compose/compose.yaml up -d --build        (docker-compose, version 1, reads it as well)
#
# SDKs connect to 127.0.0.1:7001 and 127.0.0.1:7002. docs/reference/deployment.md has the variables used here.

x-etcd: &etcd
  image: ${ETCD_IMAGE:-quay.io/coreos/etcd:v3.6.16}
  init: true
  restart: unless-stopped
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  healthcheck:
    test: ["CMD", "etcdctl", "--endpoints=http://127.0.0.1:2379", "endpoint", "health"]
    interval: 3s
    timeout: 5s
    retries: 10
    start_period: 10s

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /var/lib/etcd
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_INITIAL_CLUSTER_TOKEN: tallymark
  # Every change leaves a revision behind; an hour of them is more than a watch ever goes back. Without compaction the
  # database grows until it reaches the quota, and no store can lead: see docs/reference/deployment.md.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1h
  ETCD_QUOTA_BACKEND_BYTES: "2147483648"

x-tallymark: &tallymark
  image: ${TALLYMARK_IMAGE:-tallymark:latest}
  build:
    context: ../..
    dockerfile: deploy/compose/Dockerfile
    args:
      BASE_IMAGE: ${BASE_IMAGE:-python:3.15-slim-bookworm}
  init: true
  restart: unless-stopped
  # SIGTERM hands leaderships over, answers what is under way and syncs; what isn't done by then is killed, safely.
  stop_grace_period: 30s
  logging: *logging
  depends_on:
    etcd1: {condition: service_healthy}
    etcd2: {condition: service_healthy}
    etcd3: {condition: service_healthy}
  # The health check is the image's: it asks the role's own /readyz.

x-tallymark-environment: &tallymark-environment
  TALLYMARK_HOST: 0.0.0.0
  TALLYMARK_COORDINATOR: etcd://etcd1:2379,etcd2:2379,etcd3:2379
  TALLYMARK_PARTITION_COUNT: ${PARTITION_COUNT:-12}
  TALLYMARK_REPLICATION_FACTOR: ${REPLICATION_FACTOR:-3}
  TALLYMARK_LEASE_TTL_SECONDS: ${LEASE_TTL_SECONDS:-2}
  # Otherwise each of the three stores would take half of the machine. See docs/guides/size-a-server.md.
  TALLYMARK_MEMORY_BYTES: ${STORE_MEMORY_BYTES:-2147483648}
  TALLYMARK_TELEMETRY: 0.0.0.0:9100
  TALLYMARK_GRPC: 0.0.0.0:9101

services:
  etcd1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
    volumes: ["etcd1:/var/lib/etcd"]

  etcd2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
    volumes: ["etcd2:/var/lib/etcd"]

  etcd3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
    volumes: ["etcd3:/var/lib/etcd"]

  store1:
    <<: *tallymark
    command: ["run", "--role", "store"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: store1
      TALLYMARK_PORT: 7021
      TALLYMARK_ADVERTISE: store1:7021
    volumes: ["store1:/var/lib/tallymark"]

  store2:
    <<: *tallymark
    command: ["run", "--role", "store"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: store2
      TALLYMARK_PORT: 7021
      TALLYMARK_ADVERTISE: store2:7021
    volumes: ["store2:/var/lib/tallymark"]

  store3:
    <<: *tallymark
    command: ["run", "--role", "store"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: store3
      TALLYMARK_PORT: 7021
      TALLYMARK_ADVERTISE: store3:7021
    volumes: ["store3:/var/lib/tallymark"]

  # SDKs are told the addresses of all that follow here, and connect to each: these must be addresses that the
  # applications reach, so a container listens on the port that is published and says the machine's name.
  gateway1:
    <<: *tallymark
    command: ["run", "--role", "ingest"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: gateway1
      TALLYMARK_PORT: ${GATEWAY1_PORT:-7001}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${GATEWAY1_PORT:-7001}
      TALLYMARK_ADVERTISE_INSIDE: gateway1:${GATEWAY1_PORT:-7001}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${GATEWAY1_PORT:-7001}:${GATEWAY1_PORT:-7001}"]

  gateway2:
    <<: *tallymark
    command: ["run", "--role", "ingest"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: gateway2
      TALLYMARK_PORT: ${GATEWAY2_PORT:-7002}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${GATEWAY2_PORT:-7002}
      TALLYMARK_ADVERTISE_INSIDE: gateway2:${GATEWAY2_PORT:-7002}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${GATEWAY2_PORT:-7002}:${GATEWAY2_PORT:-7002}"]

  query1:
    <<: *tallymark
    command: ["run", "--role", "query"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: query1
      TALLYMARK_PORT: ${QUERY1_PORT:-7011}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${QUERY1_PORT:-7011}
      TALLYMARK_ADVERTISE_INSIDE: query1:${QUERY1_PORT:-7011}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${QUERY1_PORT:-7011}:${QUERY1_PORT:-7011}"]

  query2:
    <<: *tallymark
    command: ["run", "--role", "query"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: query2
      TALLYMARK_PORT: ${QUERY2_PORT:-7012}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${QUERY2_PORT:-7012}
      TALLYMARK_ADVERTISE_INSIDE: query2:${QUERY2_PORT:-7012}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${QUERY2_PORT:-7012}:${QUERY2_PORT:-7012}"]

  alerts1:
    <<: *tallymark
    command: ["run", "--role", "alerts"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: alerts1
      TALLYMARK_PORT: ${ALERTS1_PORT:-7031}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${ALERTS1_PORT:-7031}
      TALLYMARK_ADVERTISE_INSIDE: alerts1:${ALERTS1_PORT:-7031}
      TALLYMARK_WEBHOOK_ALLOW_PRIVATE: ${WEBHOOK_ALLOW_PRIVATE:-false}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${ALERTS1_PORT:-7031}:${ALERTS1_PORT:-7031}"]

  alerts2:
    <<: *tallymark
    command: ["run", "--role", "alerts"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: alerts2
      TALLYMARK_PORT: ${ALERTS2_PORT:-7032}
      TALLYMARK_ADVERTISE: ${PUBLIC_HOST:-127.0.0.1}:${ALERTS2_PORT:-7032}
      TALLYMARK_ADVERTISE_INSIDE: alerts2:${ALERTS2_PORT:-7032}
      TALLYMARK_WEBHOOK_ALLOW_PRIVATE: ${WEBHOOK_ALLOW_PRIVATE:-false}
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${ALERTS2_PORT:-7032}:${ALERTS2_PORT:-7032}"]

  api1:
    <<: *tallymark
    command: ["run", "--role", "api"]
    environment:
      <<: *tallymark-environment
      TALLYMARK_NODE_ID: api1
      TALLYMARK_PORT: 7080
      TALLYMARK_ADVERTISE: api1:7080
      TALLYMARK_API_OUTBOX: /var/lib/tallymark/outbox
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${API_PORT:-7080}:7080"]
    volumes: ["api1:/var/lib/tallymark"]

volumes:
  api1:
  etcd1:
  etcd2:
  etcd3:
  store1:
  store2:
  store3:
