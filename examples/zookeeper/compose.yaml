# A ZooKeeper ensemble of three servers. Each replica has its own volumes, id and host name.
# The file uses the variables and paths of the public image `zookeeper`. See README.md for the commands.
name: ensemble
services:
  zk:
    image: zookeeper
    environment:
      ZOO_MY_ID: "{{.Task.Slot}}"
      # zk-1, zk-2 and zk-3 are the host names of the replicas.
      ZOO_SERVERS: server.1=zk-1:2888:3888;2181 server.2=zk-2:2888:3888;2181 server.3=zk-3:2888:3888;2181
      # A replaced replica may get another address, and Java would remember the old one for 30 s.
      JVMFLAGS: -Xmx256m -Dsun.net.inetaddr.ttl=1
    volumes: ["data:/data", "log:/datalog"]
    ports: ["2181:2181"]
    # A server reports its mode only while it is part of a quorum, so a rollout waits until it has rejoined.
    healthcheck:
      test: [CMD, bash, -c, "exec 3<>/dev/tcp/127.0.0.1/2181 && echo srvr >&3 && grep -q ^Mode: <&3"]
      interval: 2s
      # No server reports a mode between the loss of the leader and the end of the next synchronisation.
      retries: 15
      start_period: 2m
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources:
        reservations: {memory: 384m}
volumes:
  data: {x-rialto: {per_replica: true}}
  log: {x-rialto: {per_replica: true}}
