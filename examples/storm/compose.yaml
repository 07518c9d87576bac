# Apache Storm: Nimbus, three supervisors and a ZooKeeper ensemble. storm.yaml has Storm's configuration.
# The file uses the paths and commands of the public images `storm` and `zookeeper`. See README.md for the commands.
name: storm
# These options suit a small demonstration. Remove them for real work.
x-java: &java {JAVA_TOOL_OPTIONS: "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}
x-storm: &storm
  image: storm
  user: storm
  environment: *java
  configs: [{source: storm, target: /conf/storm.yaml}]
  healthcheck: {interval: 10s, start_interval: 2s, start_period: 5m}
services:
  zk:
    extends: {file: ../zookeeper/compose.yaml, service: zk}
    environment: *java
    ports: !reset []
  nimbus:
    <<: *storm
    command: [storm, nimbus]
    hostname: nimbus
    volumes: ["nimbus:/data"]
    depends_on: {zk: {condition: service_healthy}}
    x-rialto: {health: "tcp://:6627"}
    deploy: {resources: {reservations: {memory: 512m}}}
  supervisor:
    <<: *storm
    command: [storm, supervisor]
    # The volume holds the supervisor's id, so a restarted supervisor keeps its assignments.
    volumes: ["supervisor:/data"]
    depends_on: {nimbus: {condition: service_healthy}}
    # A worker resolves the names of the other workers only once.
    x-rialto: {health: "tcp://:6628", stable_address: true, max_unavailable: 1}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources: {reservations: {memory: 1g}}
configs:
  storm: {file: storm.yaml}
volumes:
  data: {x-rialto: {per_replica: true}}
  log: {x-rialto: {per_replica: true}}
  nimbus:
  supervisor: {x-rialto: {per_replica: true}}
