# Docker's engine and its client, from Debian. BusyBox lets the example build an image without a registry.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" docker.io iptables ca-certificates busybox-static
cp "$recipe/dockerd-start" "$root/usr/local/bin/"
config=(--config.cmd dockerd-start --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
