# An SQLite database that survives the loss of its machine. See README.md for the commands.
name: diary
services:
  db:
    image: host
    command: [sleep, infinity]
    stop_grace_period: 0s
    volumes: ["data:/data"]
volumes:
  data: {x-rialto: {copies: 2, size: 256m}}
