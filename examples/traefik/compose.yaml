# Traefik routes requests to the apps on the network `proxy` by their labels.
name: proxy
services:
  traefik:
    image: traefik
    command:
      - --global.checknewversion=false
      - --providers.docker.exposedbydefault=false
      - --providers.docker.network=proxy
    ports: ["8000:80"]
    networks: [proxy]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
networks:
  proxy: {external: true}
