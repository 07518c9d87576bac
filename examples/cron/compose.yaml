# Three replicas of a cron. One leads, and the others stand by. See README.md.
name: cron
services:
  scheduler:
    image: host
    command: [/opt/rialto/bin/python, -u, /cron.py]
    configs: [{source: program, target: /cron.py}]
    init: true
    restart: always
    x-rialto: {api: deployer}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
configs:
  program: {file: cron.py}
