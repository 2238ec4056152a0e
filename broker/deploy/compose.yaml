# Three brokers for development: docker compose --file broker/deploy/compose.yaml up --wait
#
# They have no login. Every user of this host, and every container in their network, can read and delete everything.
#
#                   Kafka's clients    Corelog's clients    the console
#   in containers   corelog-1:9092     corelog-1:7420
#   on the host     localhost:19092    localhost:17420      http://localhost:19420/
name: corelog

x-broker: &broker
  image: corelog:0.6.0
  command: [--insecure]
  restart: unless-stopped
  stop_grace_period: 1m

x-settings: &settings
  CORELOG_CLUSTER_ID: c0de0000000000000000000000000001
  CORELOG_CLUSTER_BROKERS: 1@corelog-1:7420,2@corelog-2:7420,3@corelog-3:7420
  # The brokers share one host, so each takes only a part of it.
  CORELOG_SHARDS: 1
  CORELOG_MEMORY_SHARD_BYTES: 256MiB
  CORELOG_LOG_SEGMENT_BYTES: 32MiB
  CORELOG_RUNTIME_IO: threads

services:
  corelog-1:
    <<: *broker
    environment:
      <<: *settings
      CORELOG_CLUSTER_BROKER: 1
      CORELOG_KAFKA_LISTENERS: host 0.0.0.0:19092 localhost:19092
      CORELOG_LISTENERS: host 0.0.0.0:17420 127.0.0.1:17420
    ports: ["127.0.0.1:19092:19092", "127.0.0.1:17420:17420", "127.0.0.1:19420:9420"]
    volumes: ["data-1:/var/lib/corelog"]

  corelog-2:
    <<: *broker
    environment:
      <<: *settings
      CORELOG_CLUSTER_BROKER: 2
      CORELOG_KAFKA_LISTENERS: host 0.0.0.0:29092 localhost:29092
      CORELOG_LISTENERS: host 0.0.0.0:27420 127.0.0.1:27420
    ports: ["127.0.0.1:29092:29092", "127.0.0.1:27420:27420", "127.0.0.1:29420:9420"]
    volumes: ["data-2:/var/lib/corelog"]

  corelog-3:
    <<: *broker
    environment:
      <<: *settings
      CORELOG_CLUSTER_BROKER: 3
      CORELOG_KAFKA_LISTENERS: host 0.0.0.0:39092 localhost:39092
      CORELOG_LISTENERS: host 0.0.0.0:37420 127.0.0.1:37420
    ports: ["127.0.0.1:39092:39092", "127.0.0.1:37420:37420", "127.0.0.1:39420:9420"]
    volumes: ["data-3:/var/lib/corelog"]

volumes:
  data-1:
  data-2:
  data-3:
