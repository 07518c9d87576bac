# HDFS and YARN, with a DataNode and a NodeManager on each of three machines. hadoop.env has Hadoop's configuration.
# The file uses the variables, paths and commands of the public image `apache/hadoop`. See README.md for the commands.
name: hadoop
x-hadoop: &hadoop
  image: ${HADOOP_IMAGE:-hadoop}
  env_file: hadoop.env
  healthcheck: &check {interval: 10s, start_interval: 2s, start_period: 5m}
services:
  namenode:
    <<: *hadoop
    command: [hdfs, namenode]
    hostname: namenode
    environment: {ENSURE_NAMENODE_DIR: /data/name}
    volumes: ["name:/data"]
    ports: ["9870:9870"]
    x-rialto: {health: "tcp://:8020"}
    deploy: {resources: {reservations: {memory: 512m}}}
  datanode:
    <<: *hadoop
    command: [hdfs, datanode]
    volumes: ["blocks:/data"]
    depends_on: {namenode: {condition: service_healthy}}
    # The check passes once the DataNode has registered with the NameNode.
    healthcheck:
      <<: *check
      test: curl -s 'localhost:9864/jmx?get=Hadoop:service=DataNode,name=DataNodeInfo::BPServiceActorInfo' | grep -q RUNNING
    x-rialto: {max_unavailable: 1}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources: {reservations: {memory: 384m}}
  resourcemanager:
    <<: *hadoop
    command: [yarn, resourcemanager]
    hostname: resourcemanager
    ports: ["8088:8088"]
    x-rialto: {health: "tcp://:8032"}
    deploy: {resources: {reservations: {memory: 512m}}}
  # A sidecar has the host name of its DataNode, so YARN can run each map task where its block is.
  nodemanager:
    <<: *hadoop
    command: [yarn, nodemanager]
    depends_on: {resourcemanager: {condition: service_healthy}}
    x-rialto: {sidecar_of: datanode, health: "tcp://:8042"}
    deploy: {resources: {reservations: {memory: 1536m}}}
volumes:
  name:
  blocks: {x-rialto: {per_replica: true}}
