#!/usr/bin/env bash
# Packs a Traefik binary and this machine's root certificates into the image `traefik`, as an OCI image layout.
#
#   examples/https/build.sh DIR [BINARY]        # DIR must not exist yet; BINARY defaults to the traefik in PATH
set -euo pipefail

layout=${1:?usage: build.sh DIR [BINARY]}
binary=${2:-$(command -v traefik)} || { echo "build: traefik is not in PATH; give its path after DIR" >&2; exit 1; }
command -v umoci >/dev/null || { echo "build: umoci is missing: apt-get install umoci" >&2; exit 1; }

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
install -m 755 "$binary" "$root/traefik"
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"

umoci init --layout "$layout"
umoci new --image "$layout:traefik"
umoci insert --image "$layout:traefik" "$root" /
umoci config --image "$layout:traefik" --config.entrypoint /traefik
