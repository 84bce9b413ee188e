# Three servers for development: `docker compose up --wait`. etcd's clients connect at 127.0.0.1:2379, :22379 and :32379.
# Nothing is encrypted, so every user of this machine and every container in this network has full access.
name: synod

x-server: &server
  image: synod:0.2.0
  # Unless you have loaded the image of a release, Compose builds it from this clone.
  pull_policy: never
  restart: unless-stopped
  environment:
    SYNOD_CLUSTER: /etc/synod/cluster.toml
    SYNOD_DATA_DIR: /home/synod
    SYNOD_INSECURE: "true"
    # The servers form the cluster at their first start. Remove this before a restore.
    SYNOD_NEW_CLUSTER: "true"
    # A server whose volume was deleted fetches the data from the others.
    SYNOD_HEAL_AFTER: 30s
    SYNOD_LISTEN: 0.0.0.0:7101
  healthcheck:
    test: [CMD, synod, ready]
    interval: 5s
    start_period: 1m

services:
  s1:
    <<: *server
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    command: [synod-server, --id, "1"]
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["s1:/home/synod", "./cluster.toml:/etc/synod/cluster.toml:ro"]
  s2:
    <<: *server
    command: [synod-server, --id, "2"]
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["s2:/home/synod", "./cluster.toml:/etc/synod/cluster.toml:ro"]
  s3:
    <<: *server
    command: [synod-server, --id, "3"]
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["s3:/home/synod", "./cluster.toml:/etc/synod/cluster.toml:ro"]

volumes:
  s1:
  s2:
  s3:
