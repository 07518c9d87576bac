#!/usr/bin/env bash
# Packs a Traefik binary into the image `traefik`, as an OCI image layout.
#
#   examples/traefik/build.sh DIR [BINARY]        # DIR must not exist yet; BINARY defaults to the traefik in PATH
#
# Needs root, umoci and readelf.
set -euo pipefail

layout=${1:?usage: build.sh DIR [BINARY]}
binary=${2:-$(command -v traefik)} || { echo "build: traefik is not in PATH; give its path after DIR" >&2; exit 1; }
command -v umoci >/dev/null || { echo "build: umoci is missing: apt-get install umoci" >&2; exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
image=$layout:traefik

umoci init --layout "$layout"
umoci new --image "$image"
umoci unpack --image "$image" "$work/bundle"
install -m 755 "$binary" "$work/bundle/rootfs/traefik"
# Traefik needs no libraries, but a position-independent build needs the program loader.
loader=$(LC_ALL=C readelf -l "$binary" | sed -n 's/.*interpreter: \(.*\)]/\1/p')
[[ -z $loader ]] || install -D -m 755 "$loader" "$work/bundle/rootfs$loader"
umoci repack --image "$image" "$work/bundle"
umoci config --image "$image" --config.entrypoint /traefik
