# A cluster to try on one machine, at 127.0.0.1:1234: docs/start/compose.md.
# It serves anyone, and the keys below are public, so keep it on loopback.
name: buildbuildbuild

x-s3-keys: &s3-keys
  AWS_ACCESS_KEY_ID: GK000000000000000000000000
  AWS_SECRET_ACCESS_KEY: "0000000000000000000000000000000000000000000000000000000000000000"

x-build: &build
  context: .
  args:
    CARGO_PROFILE: ${CARGO_PROFILE:-dev}
    # The health check needs curl. The others are for builds.
    PACKAGES: curl g++ git

x-healthcheck: &healthcheck
  test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:1234/healthz"]
  interval: 5s
  start_period: 2m

x-node: &node
  build: *build
  environment:
    <<: *s3-keys
    BBB_LISTEN: 0.0.0.0
    # The balancer's port is published only on loopback.
    BBB_ALLOW_ANYONE: "true"
    BBB_PUBLIC_URL: http://127.0.0.1:1234
    BBB_WORKER_SLOTS: 2
    # Where the host refuses the sandbox, as Ubuntu 24.04 does, a node starts only with `none`.
    BBB_SANDBOX: ${BBB_SANDBOX:-namespaces}
    BBB_CACHE_SIZE: 5GiB
    BBB_BUCKET: s3://builds/main
    BBB_BUCKET_SIZE: 10GiB
    BBB_WRITE_BACK: "true"
    BBB_ENDPOINT: http://s3:3900
    BBB_AUTOJOIN_S3: members
    # Docker passes its client's proxy on to containers.
    NO_PROXY: s3,127.0.0.1
  read_only: true
  cap_drop: [ALL]
  # The sandbox creates namespaces and mounts /proc.
  security_opt: [apparmor=unconfined, seccomp=unconfined, systempaths=unconfined]
  # Up to an hour for the jobs of `run`, 25 s for the drain, and 15 s to copy pending writes and close.
  stop_grace_period: 3640s
  healthcheck: *healthcheck
  depends_on:
    s3: { condition: service_healthy }

services:
  node-1:
    <<: *node
    command: [--node_name=node-1]
    volumes: ["node-1:/var/lib/buildbuildbuild"]
  node-2:
    <<: *node
    command: [--node_name=node-2]
    volumes: ["node-2:/var/lib/buildbuildbuild"]
  node-3:
    <<: *node
    command: [--node_name=node-3]
    volumes: ["node-3:/var/lib/buildbuildbuild"]

  s3:
    build: { context: packaging/compose, target: s3 }
    environment: *s3-keys
    volumes: ["s3:/var/lib/garage"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, test, -e, /run/ready]

  balancer:
    build: { context: packaging/compose, target: balancer }
    ports: ["127.0.0.1:1234:1234"]
    # It checks only itself. After a stop of all nodes, `up --wait` would fail on a stale verdict.
    healthcheck:
      <<: *healthcheck
      test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:1234/balancer"]
    depends_on:
      node-1: { condition: service_healthy }
      node-2: { condition: service_healthy }
      node-3: { condition: service_healthy }

  # The binary's client commands, for `docker compose run`. They see the cluster at the same address as the host does.
  cli:
    build: *build
    profiles: [cli]
    network_mode: service:balancer
    working_dir: /workspace

volumes:
  node-1:
  node-2:
  node-3:
  s3:
