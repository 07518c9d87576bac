# An MPI program on three machines. See README.md.
name: mpi

services:
  pi:
    image: mpi
    command: [/app/gang-mpirun, python3, /app/pi.py]
    volumes:
      - .:/app:ro
    deploy:
      placement: {max_replicas_per_node: 1}
      resources:
        reservations: {cpus: "0.5", memory: 256m}
    x-rialto:
      count: 3
      gang: true
      ends_with: first
