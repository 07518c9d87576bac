# Three PostgreSQL servers under Patroni, which elects the primary through Rialto's etcd API. See README.md for the commands.
name: pg
services:
  db:
    image: patroni
    command:
      - sh
      - -c
      - |
        export PATRONI_SUPERUSER_PASSWORD="$$(cat /run/secrets/password)"
        export PATRONI_REPLICATION_PASSWORD="$$(cat /run/secrets/replication-password)"
        exec patroni /patroni.yaml
    environment:
      PATRONI_NAME: db-{{.Task.Slot}}
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: db-{{.Task.Slot}}:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: db-{{.Task.Slot}}:8008
      PATRONI_SUPERUSER_USERNAME: postgres
      PATRONI_REPLICATION_USERNAME: replicator
      PATRONICTL_CONFIG_FILE: /patroni.yaml
    extra_hosts: ["etcd:host-gateway"]  # The peer on the task's own machine serves the etcd API.
    configs: [{source: patroni, target: /patroni.yaml}]
    secrets: [password, replication-password]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_grace_period: 30s
    healthcheck: {interval: 2s, start_period: 10m}
    x-rialto: {health: "http://:8008/readiness", max_unavailable: 1}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      resources: {reservations: {memory: 256m}}
configs:
  patroni:
    content: |
      scope: pg
      etcd3: {host: "etcd:2379"}
      restapi: {listen: "0.0.0.0:8008"}
      bootstrap:
        dcs:
          ttl: 20
          loop_wait: 2
          retry_timeout: 9
          synchronous_mode: true  # Patroni promotes only a standby that has every acknowledged commit.
          postgresql: {use_pg_rewind: true}
      postgresql:
        listen: 0.0.0.0:5432
        # Patroni renames a data directory that it cannot use, so this is not the mount point.
        data_dir: /var/lib/postgresql/data/pgdata
        pg_hba:
          - local all all peer
          - host all,replication all all scram-sha-256
volumes:
  data: {x-rialto: {per_replica: true}}
secrets:
  password: {environment: PGPASSWORD}
  replication-password: {environment: REPLICATION_PASSWORD}
