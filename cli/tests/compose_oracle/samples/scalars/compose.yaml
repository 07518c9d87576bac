services:
  booleans:
    image: web
    init: True
    tty: "yes"
    read_only: ${UNSET:-FALSE}
    environment:
      PLAIN: True
      UPPER: FALSE
      QUOTED: "True"
      TAGGED: !!str True
      WORD: yes
      MIXED: tRue
      NOTHING: Null
      CLOCK: 22:22
      VERSION: 1.5
      QUOTED_VERSION: "1.10"
  empty:
    image: web
    user: ${UNSET:-}
    working_dir: ${UNSET:-}
    platform: ${UNSET:-}
    restart: ${UNSET:-}
    network_mode: ${UNSET:-}
    stop_signal: ${UNSET:-}
    hostname: ${UNSET:-}
    cap_add: ["${UNSET:-}"]
    devices: ["${UNSET:-}"]
    deploy: {mode: "", placement: {constraints: [""]}}
  unlimited:
    image: web
    mem_limit: 0m
    deploy: {resources: {limits: {cpus: "0", pids: -1}}}
    healthcheck: {test: "true", retries: 0, interval: 1.5s, timeout: 0s, start_period: 1m0.5s}
  shared:
    image: web
    pid: host
    ipc: host
    uts: host
    cgroup: host
    security_opt: ["label:disable", "apparmor=unconfined"]
    deploy: {placement: {constraints: [node.role==worker, node.platform.arch != aarch64]}}
