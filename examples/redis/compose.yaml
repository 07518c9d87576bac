# A Redis primary with a named volume, and two read replicas that find it by name. See README.md for the commands.
# A dead machine does not close its connections, so the replicas reconnect after ten seconds of silence (--repl-timeout).
name: cache
services:
  primary:
    image: redis
    command: [redis-server, --bind, 0.0.0.0, --protected-mode, "no", --appendonly, "yes", --repl-ping-replica-period, "2"]
    volumes: ["data:/data"]
    ports: ["6379:6379"]
    stop_grace_period: 5s
    healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, retries: 5, start_period: 30s}
  replica:
    image: redis
    command: [redis-server, --bind, 0.0.0.0, --protected-mode, "no", --save, "", --replicaof, primary, "6379", --repl-timeout, "10"]
    ports: ["6380:6379"]
    depends_on:
      primary: {condition: service_healthy}
    stop_grace_period: 5s
    healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, retries: 5, start_period: 30s}
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
volumes:
  data: {}
