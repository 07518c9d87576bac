# Clients that `shared-files-checks` adds to the app of examples/shared-files. They start when it scales them.
x-client: &client
  image: host
  user: "1000:1000"
  restart: "no"
  environment: {MACHINE: "{{.Node.Hostname}}"}
  volumes: ["shared:/shared:nocopy"]
services:
  # Keeps one lock. The kernel fails its writes once the lock is lost.
  holder:
    <<: *client
    command:
      - sh
      - -c
      - |
        trap exit TERM
        exec 9>>/shared/lasting
        flock 9 || exit
        while sleep 2; do if echo held >&9 && sync /shared/lasting; then echo held; else echo lost; fi; done
    deploy: {replicas: 0, placement: {constraints: [node.hostname==m4]}}
  rival:
    <<: *client
    command:
      - sh
      - -c
      - |
        trap exit TERM
        while sleep 1; do flock -n -E 100 9 9>>/shared/lasting && echo granted || echo "refused $$?"; done
    deploy: {replicas: 0, placement: {constraints: [node.hostname==m5]}}
  # Needs the server for longer after SIGTERM than the server's own grace period lasts.
  late:
    <<: *client
    command:
      - sh
      - -c
      - |
        trap 'sleep 15; echo saved >>/shared/late; exit' TERM
        echo ready
        while sleep 1; do :; done
    stop_grace_period: 2m
    deploy: {replicas: 0, placement: {constraints: [node.hostname==m4]}}
  # Writes the output of `seq 10000` at once. It never closes its file, since that would flush it.
  dirty:
    <<: *client
    command: [sh, -c, "mkfifo /dev/shm/in; exec dd bs=48894 iflag=fullblock <>/dev/shm/in >/shared/dirty-$$MACHINE"]
    stop_grace_period: 1s
    deploy: {replicas: 0, placement: {max_replicas_per_node: 1}}
