# An app that Traefik serves at shop.localhost.
name: shop
services:
  web:
    image: web
    environment: {PORT: 8080}
    networks: [proxy]
    labels:
      traefik.enable: true
      traefik.http.routers.shop.rule: Host(`shop.localhost`)
      traefik.http.services.shop.loadbalancer.server.port: 8080
    healthcheck:
      test: [CMD, busybox, wget, -qO-, "http://127.0.0.1:8080"]
      start_period: 30s
      start_interval: 1s
    deploy:
      replicas: 3
    # Traefik applies changes at most every two seconds, so a task keeps serving for longer before it stops.
    x-rialto: {drain: 3s}
networks:
  proxy: {external: true}
