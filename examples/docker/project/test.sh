#!/bin/sh
# A CI job: builds the image, starts a container, and tests it over the network.
set -eu

tar -c -C /project Dockerfile -C /bin busybox | docker build --quiet --tag site -
container=$(docker run --detach --memory 32m --publish 8080 site)
trap 'docker rm --force "$container" >/dev/null' EXIT
port=$(docker port "$container" 8080 | sed -n '1s/.*://p')
timeout 30 sh -c "until busybox wget -q -O - http://engine:$port/; do sleep 1; done"
