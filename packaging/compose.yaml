# A three-node cluster on one host, for development and testing. In production, run the nodes on
# separate hosts (see systemd/ and helm/).
#
#   for name in secret cluster_secret; do openssl rand -hex 32 >packaging/$name && chmod 644 packaging/$name; done
#   docker compose -f packaging/compose.yaml up --build --detach --wait
#   export FAIRLOCK_SECRET_FILE=packaging/secret FAIRLOCK_SERVERS=127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423
#   fairlock status
#   fairlock run my-key -- echo "I hold the lock"
#
# The nodes advertise their published ports, for clients on the host. For clients on the Compose
# network, remove FAIRLOCK_ADVERTISE and `ports`, and use node-1:7420,node-2:7420,node-3:7420.
name: fairlock

x-node: &node
  image: fairlock:0.1.0
  pull_policy: never
  # A graceful shutdown can take twice `drain_timeout`, or 40 s if the disk has failed.
  stop_grace_period: 45s
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # `max_connections` plus headroom for peers and files.
  ulimits:
    nofile:
      soft: 131072
      hard: 131072
  secrets: [fairlock_secret, fairlock_cluster_secret]
  healthcheck:
    test: ["CMD", "/usr/bin/fairlock", "inspect", "health"]
    interval: 5s
    timeout: 8s
    retries: 3
    # The check fails while a node waits for absent peers, for up to `discovery_timeout`.
    start_period: 40s

x-environment: &environment
  # compose.raft.yaml selects Raft mode instead.
  FAIRLOCK_CLUSTER_MODE: priority
  FAIRLOCK_PEERS: node-1:7420,node-2:7420,node-3:7420
  # For the health check. The advertised addresses work only on the host.
  FAIRLOCK_SERVERS: node-1:7420,node-2:7420,node-3:7420
  FAIRLOCK_SECRET_FILE: /run/secrets/fairlock_secret
  # A separate secret prevents clients from joining as peers.
  FAIRLOCK_CLUSTER_SECRET_FILE: /run/secrets/fairlock_cluster_secret

services:
  node-1:
    <<: *node
    # Only one service builds the image, because parallel builds of one tag can fail.
    build:
      context: ..
      dockerfile: packaging/Dockerfile
    hostname: node-1
    environment:
      <<: *environment
      FAIRLOCK_NODE: node-1:7420
      FAIRLOCK_ADVERTISE: 127.0.0.1:7421
    ports: ["127.0.0.1:7421:7420"]
    volumes: ["data-1:/data"]
  node-2:
    <<: *node
    hostname: node-2
    environment:
      <<: *environment
      FAIRLOCK_NODE: node-2:7420
      FAIRLOCK_ADVERTISE: 127.0.0.1:7422
    ports: ["127.0.0.1:7422:7420"]
    volumes: ["data-2:/data"]
  node-3:
    <<: *node
    hostname: node-3
    environment:
      <<: *environment
      FAIRLOCK_NODE: node-3:7420
      FAIRLOCK_ADVERTISE: 127.0.0.1:7423
    ports: ["127.0.0.1:7423:7420"]
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:

secrets:
  # UID 10001 must be able to read these files. On a shared host, use `chown 10001` and `chmod 400`.
  fairlock_secret:
    file: ./secret
  fairlock_cluster_secret:
    file: ./cluster_secret
