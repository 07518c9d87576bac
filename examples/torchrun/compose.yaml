# Data-parallel training with PyTorch on the CPUs of three machines. See README.md.
name: torchrun

services:
  train:
    image: torch
    command:
      - sh
      - -c
      - >-
        exec torchrun --nnodes "$$RIALTO_GANG_SIZE" --node-rank "$$RIALTO_GANG_RANK"
        --master-addr "$$RIALTO_GANG_FIRST_ADDRESS" --master-port 29500 /app/train.py
    environment:
      OMP_NUM_THREADS: "1"
    volumes:
      - ./train.py:/app/train.py:ro
    restart: "no"
    deploy:
      placement: {max_replicas_per_node: 1}
      resources:
        reservations: {cpus: "0.5", memory: 512m}
    x-rialto:
      count: 3
      gang: true
      restart_together: true
      retries: 2
