# Three tasks that print their names and addresses, then exit.
# The image `host` provides the machine's own programs, read-only, so there is nothing to import.
name: hello
services:
  greet:
    image: host
    command: ["printenv", "RIALTO_TASK", "RIALTO_ADDRESS"]
    restart: "no"
    deploy:
      replicas: 3
