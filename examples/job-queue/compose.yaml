# Three coordinators of a job queue. One leads, and the others stand by. See README.md.
name: queue
services:
  coordinator:
    image: host
    command: [/opt/rialto/bin/python, -u, /jobs.py, serve]
    configs: [{source: program, target: /jobs.py}]
    init: true
    restart: always
    x-rialto: {api: deployer}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
configs:
  program: {file: jobs.py}
