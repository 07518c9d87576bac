# nginx, Redis and PostgreSQL from the images that build.sh creates. See README.md.
name: programs
services:
  web:
    image: nginx
    ports: ["8088:80"]
    deploy: {replicas: 2}
    stop_grace_period: 5s
    x-rialto: {health: "http://:80/"}
  cache:
    image: redis
    healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, retries: 30}
  db:
    image: postgres
    environment: {POSTGRES_PASSWORD: example}
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}
