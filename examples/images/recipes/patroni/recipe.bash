# PostgreSQL 15 and Patroni 3.0, from Debian. Patroni's etcd client needs python3-etcd, but no etcd server.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" postgresql-15 patroni python3-etcd
rm -rf "$root/var/lib/postgresql/15"
# PostgreSQL's JIT compiler is optional, and its libraries would double the size of the image.
rm -rf "$root"/usr/lib/postgresql/15/lib/{bitcode,llvmjit*} "$root"/usr/lib/*/lib{LLVM,z3}*
chroot "$root" install -d -o postgres -g postgres /var/lib/postgresql/data
config=(--config.cmd patroni --config.user postgres --config.exposedports 5432/tcp --config.exposedports 8008/tcp
  --config.env PATH=/usr/lib/postgresql/15/bin:/usr/local/bin:/usr/bin:/bin --config.env LANG=C.UTF-8)
