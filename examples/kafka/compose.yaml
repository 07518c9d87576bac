# A Kafka cluster in KRaft mode. Each of the three replicas is both a broker and a controller.
# The file uses the variables and paths of the public image `apache/kafka`. See README.md for the commands.
name: events
services:
  kafka:
    image: kafka
    environment:
      CLUSTER_ID: cmlhbHRvLWV4YW1wbGUtMQ # any 16 bytes in URL-safe Base64, different for each cluster
      KAFKA_NODE_ID: "{{.Task.Slot}}"
      KAFKA_PROCESS_ROLES: broker,controller
      # kafka-1, kafka-2 and kafka-3 are the host names of the replicas.
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-1:9093,2@kafka-2:9093,3@kafka-3:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: "PLAINTEXT://kafka-{{.Task.Slot}}:9092"
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      # With acks=all, a message is acknowledged only when at least two brokers have it.
      KAFKA_DEFAULT_REPLICATION_FACTOR: 3
      KAFKA_MIN_INSYNC_REPLICAS: 2
      KAFKA_HEAP_OPTS: -Xmx512m
    volumes: ["data:/var/lib/kafka/data"]
    # A broker hands over its partitions before it exits.
    stop_grace_period: 1m
    healthcheck: {interval: 2s, start_period: 5m, start_interval: 1s}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      # The time for a restarted broker to copy the messages that it missed.
      update_config: {delay: 10s}
      resources:
        reservations: {memory: 768m}
    x-rialto:
      # A broker opens this port only after the controllers have admitted it.
      health: tcp://:9092
      max_unavailable: 1
      # Java caches a name's address for 30 s. Without this, a restarted broker would be unreachable for that long.
      stable_address: true
volumes:
  data: {x-rialto: {per_replica: true}}
