# Three replicas of a small HTTP server, published on port 8080 of every machine.
# An update replaces one replica at a time and starts the new one first. A version that fails is rolled back:
#   VERSION=2 rialto deploy -f examples/web/compose.yaml
name: shop
services:
  web:
    image: web
    environment:
      VERSION: "${VERSION:-}"
    ports:
      - "8080:8080"
    deploy:
      replicas: 3
      update_config:
        parallelism: 1
        order: start-first
        monitor: 1s
        failure_action: rollback
      resources:
        limits:
          cpus: "0.25"
          memory: 32M
