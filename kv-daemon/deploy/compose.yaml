# Three nodes that form a cluster, for development and tests: on one machine, they all fail together with it.
# Build the image first, as the Dockerfile says. Then:
#
#     docker compose -f kv-daemon/deploy/compose.yaml up --wait
#     docker compose -f kv-daemon/deploy/compose.yaml exec node1 kv cluster-status

name: kv

x-node: &node
  image: kv-daemon
  # The image is built here, and no registry has it.
  pull_policy: never
  restart: unless-stopped
  environment:
    # All nodes; each one leaves itself out.
    KV_PEERS: node1:8001,node2:8001,node3:8001
    # Neither certificates nor tokens: whoever can connect may read and write all keys.
    KV_INSECURE: "true"
  # The image says how the health of a node is checked.
  healthcheck:
    interval: 5s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# Because of KV_INSECURE, the ports are published only to this machine.
services:
  node1:
    <<: *node
    command: --id node1 --advertise node1:8001
    ports: ["127.0.0.1:8001:8001"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    command: --id node2 --advertise node2:8001
    ports: ["127.0.0.1:8002:8001"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    command: --id node3 --advertise node3:8001
    ports: ["127.0.0.1:8003:8001"]
    volumes: ["node3:/data"]

volumes:
  node1:
  node2:
  node3:
