# An app that Traefik serves at blog.DOMAIN.
name: blog
services:
  web:
    image: web
    environment: {PORT: 8080}
    networks: [proxy]
    labels:
      traefik.enable: true
      traefik.http.routers.blog.rule: Host(`blog.${DOMAIN:?set your domain}`)
      traefik.http.services.blog.loadbalancer.server.port: 8080
    healthcheck:
      test: [CMD, busybox, wget, -qO-, "http://127.0.0.1:8080"]
      start_period: 30s
      start_interval: 1s
    deploy:
      replicas: 2
    # Traefik applies changes at most every two seconds, so a task keeps serving for longer before it stops.
    x-rialto: {drain: 3s}
networks:
  proxy: {external: true}
