# A Cassandra ring of three nodes, which join one at a time.
# The file uses the variables and paths of the public image `cassandra`. See README.md for the commands.
name: ring
services:
  db:
    image: cassandra
    environment:
      CASSANDRA_CLUSTER_NAME: ring
      # Cassandra identifies a node by its address. SLOT.db resolves to the replica's stable address, also in the
      # replica itself. There, the host name db-SLOT resolves to the task's own address.
      CASSANDRA_BROADCAST_ADDRESS: "{{.Task.Slot}}.db"
      CASSANDRA_SEEDS: 1.db,2.db
      MAX_HEAP_SIZE: 512M
    volumes: ["data:/var/lib/cassandra"]
    # A node flushes its tables before it exits.
    stop_grace_period: 2m
    healthcheck: {interval: 5s, start_period: 30m, start_interval: 1s}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources:
        reservations: {memory: 1g}
    x-rialto:
      # A node opens this port only after it has joined the ring and received its data.
      health: tcp://:9042
      # Cassandra rejects a new node while another one is joining.
      ordered: true
      stable_address: true
      max_unavailable: 1
volumes:
  data: {x-rialto: {per_replica: true}}
