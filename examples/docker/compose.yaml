# A Docker engine in a task, and a template for the jobs that use it. See README.md for the commands.
name: ci
services:
  engine:
    image: docker
    command: [dockerd-start, --host, "unix:///run/engine/docker.sock"]
    privileged: true
    init: true
    environment: &client {DOCKER_HOST: "unix:///run/engine/docker.sock"}
    volumes:
      - socket:/run/engine
      - work:/work
      - images:/var/lib/docker  # Docker's overlay storage cannot lie on the task's own overlay.
    healthcheck: {test: [CMD, docker, version], interval: 5s, start_period: 2m}
    stop_grace_period: 30s
    deploy:
      resources:
        reservations: {cpus: "0.5", memory: 512m}
        limits: {cpus: "2", memory: 2g, pids: 16384}  # For the engine and all its containers together
  job:
    image: docker
    command: [docker, info]
    environment: *client
    volumes:
      - socket:/run/engine
      - work:/work
      - ./project:/project:ro
    depends_on: {engine: {condition: service_healthy}}
    deploy: {replicas: 0}
volumes:
  socket:
  work:
  images:
