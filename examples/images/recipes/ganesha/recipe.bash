# NFS-Ganesha 4.3, an NFS server in user space, from Debian.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" nfs-ganesha nfs-ganesha-vfs
mkdir -p "$root/run/ganesha"
# Ganesha finds the file systems of its exports in this file.
ln -sfn /proc/mounts "$root/etc/mtab"
config=(--config.cmd ganesha.nfsd --config.cmd -F --config.cmd -L --config.cmd STDERR --config.exposedports 2049/tcp
  --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin)
