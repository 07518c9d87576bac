# PostgreSQL with its data on a named volume and its password in a secret.
# A client starts when the database is healthy and inserts one row per second. See README.md for the commands.
name: notes
services:
  db:
    image: postgres
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    ports: ["5432:5432"]
    stop_grace_period: 20s
    healthcheck: {test: [CMD, pg_isready, -q, -h, 127.0.0.1], interval: 1s, retries: 5, start_period: 1m}
  writer:
    image: postgres
    secrets: [password]
    depends_on:
      db: {condition: service_healthy}
    stop_grace_period: 2s
    command:
      - sh
      - -c
      - |
        # Retry each statement until it succeeds. The TCP settings detect a dead database machine
        # within five seconds.
        export PGPASSWORD=$$(cat /run/secrets/password)
        db="host=db user=postgres connect_timeout=3 keepalives_idle=2 keepalives_interval=1 tcp_user_timeout=5000"
        say() { until psql "$$db" -v ON_ERROR_STOP=1 -qAtc "$$1"; do sleep 1; done; }
        say "create table if not exists notes (id serial primary key, written timestamptz not null default now(), by text not null)"
        while say "insert into notes (by) values ('$$RIALTO_TASK')"; do sleep 1; done
volumes:
  data: {}
secrets:
  password: {environment: PGPASSWORD}
