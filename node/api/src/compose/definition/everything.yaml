# An app with every kind of setting, for the tests of definitions.
name: shop
services:
  web.app:
    image: registry.example/shop/web:1
    pull_policy: always
    platform: linux/arm64
    entrypoint: []
    command: [serve, "--motd=a: b # c", "$$HOME", "", "two\nlines"]
    environment:
      PLAIN: word
      NUMBER: "1.10"
      SWITCH: "True"
      EMPTY: ""
      SLOT: "{{.Task.Slot}}"
      a.b: "~"
    labels: { com.example/tier: front }
    expose: ["9000", 5000-5010/udp]
    ports:
      - 8080:80
      - 127.0.0.1::81/udp
      - "[::1]:8443:443"
      - 7000-7002:7000-7002
      - { target: 82, published: 8082, name: admin, mode: host }
    user: "1000:1000"
    working_dir: /srv
    group_add: [audio]
    cap_add: [NET_ADMIN]
    cap_drop: [ALL]
    security_opt: [seccomp=unconfined, "no-new-privileges:false"]
    sysctls: { net.core.somaxconn: 1024 }
    ulimits: { nofile: { soft: 1024, hard: -1 }, nproc: 64 }
    devices: [/dev/fuse]
    shm_size: 1500k
    pid: host
    init: true
    read_only: true
    hostname: www
    container_name: front
    dns: [192.0.2.53]
    dns_search: .
    dns_opt: ["ndots:2"]
    extra_hosts: ["gateway=host-gateway", "six=::1"]
    links: ["db:database"]
    external_links: ["other:another"]
    stop_signal: SIGQUIT
    stop_grace_period: 1500ms
    pre_start: [{ command: [migrate], user: root, environment: { A: b } }]
    pre_stop: [{ command: [drain] }]
    healthcheck: { test: [CMD, curl, localhost], interval: 90s, retries: 2 }
    depends_on: { db: { condition: service_healthy }, seed: { condition: service_completed_successfully } }
    networks: { default: { aliases: [www] }, back: , outside: }
    tmpfs: ["/run:size=64m,mode=755,exec", /tmp]
    volumes:
      - /cache
      - { type: volume, target: /scratch, read_only: true }
      - { type: volume, source: films, target: /films, volume: { subpath: new } }
      - nfs:/nfs:nocopy
      - /etc/localtime:/etc/localtime:ro
      - { type: bind, source: "/srv/a:b", target: /ab, bind: { create_host_path: false } }
    configs: [{ source: nginx, target: /etc/nginx.conf, uid: "7", mode: 0400 }]
    secrets: [password, { source: shared, target: /key }, named]
    deploy:
      replicas: 3
      labels: { team: a }
      update_config: { parallelism: 0, order: start-first, delay: 1h, max_failure_ratio: 0.25 }
      rollback_config: { failure_action: continue }
      placement:
        constraints: [node.labels.zone == a, node.hostname != m9]
        preferences: [spread: node.labels.rack]
        max_replicas_per_node: 2
      resources:
        limits: { cpus: 1.5, memory: 1g, pids: 99 }
        reservations:
          cpus: 0.25
          memory: 100000001
          generic_resources: [discrete_resource_spec: { kind: licence, value: 2 }]
    x-rialto:
      { priority: -5, api: viewer, canary: 1, drain: 0s, lost_after: 1m, disk: 2g, apart_from: [db],
        secret_env: { db.password: password, KEY: shared } }
  db:
    image: postgres
    networks: [back]
    volumes: [data:/data]
    gpus: all
    healthcheck: { interval: 2s }
    x-rialto: { health: "tcp://:5432", ordered: true, stable_address: true, on_unhealthy: replace }
  seed:
    image: host
    command: "true"
    network_mode: none
    x-rialto: { count: 4, parallelism: 2, retries: 3, deadline: 10m, tier: spare, output_dir: /out }
  train:
    image: host
    x-rialto: { count: 3, gang: true, restart_together: true, ends_with: first, resources: auto }
  report:
    image: host
    network_mode: host
    x-rialto: { schedule: { cron: "0 3 * * *", time_zone: Europe/Rome, overlap: replace, catch_up: last } }
  api:
    image: api
    x-rialto: { autoscale: { min: 2, max: 9, cpu: 60%, scale_down_delay: 2m }, health: "http://:80/up" }
  preview:
    image: api
    deploy: { update_config: { failure_action: pause } }
    x-rialto:
      routes: [{ host: preview.example.com, port: 80 }]
      autoscale: { min: 0, max: 3, requests: 8, idle: 90s }
      canary: 1
      canary_share: 10%
      routing: any
      keeps_machine: true
      follow_image: 5m
      user_namespace: true
      accept: [no_https]
      drill: { schedule: "@weekly", command: [check, --all], load: "import $$DB", timeout: 20m }
      resources: { min: { cpus: 0.05, memory: 32m }, max: { memory: 2g } }
      error_limit: { rate: 0.5%, min_requests: 50 }
  proxy:
    image: proxy
    x-rialto: { sidecar_of: api }
  agent:
    image: agent
    restart: unless-stopped
    deploy: { mode: global }
networks:
  back: { internal: true }
  outside: { external: true, name: edge }
volumes:
  data: { x-rialto: { per_replica: true, size: 10g } }
  films: { external: true, name: data }
  nfs: { driver_opts: { type: nfs, device: ":/export", o: "addr=192.0.2.1,ro" } }
configs:
  nginx:
    content: |
      server {

        root $$document_root;
      }
secrets:
  password: { file: ./password }
  shared: { external: true }
  named: { name: password, file: ./other }
