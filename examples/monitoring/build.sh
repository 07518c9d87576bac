#!/usr/bin/env bash
# Packs Debian's Prometheus and its web pages into the image `prometheus`, as an OCI image layout.
#
#   examples/monitoring/build.sh DIR        # DIR must not exist yet
#
# Needs root, umoci and the package prometheus.
set -euo pipefail

layout=${1:?usage: build.sh DIR}
for tool in prometheus umoci; do
  command -v "$tool" >/dev/null || { echo "build: $tool is missing: apt-get install $tool" >&2; exit 1; }
done
binary=$(command -v prometheus)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
image=$layout:prometheus
root=$work/bundle/rootfs

umoci init --layout "$layout"
umoci new --image "$image"
umoci unpack --image "$image" "$work/bundle"
install -D -m 755 "$binary" "$root/bin/prometheus"
ldd "$binary" | grep -o '/[^ ]*' | while read -r library; do install -D -m 755 "$library" "$root$library"; done
# The pages link to files of other packages. The time zone library includes 200 MB of sources that no page loads.
tar -C / -c --dereference --exclude='moment-timezone/*/*' usr/share/prometheus/web | tar -C "$root" -x
umoci repack --image "$image" "$work/bundle"
umoci config --image "$image" --config.entrypoint /bin/prometheus
