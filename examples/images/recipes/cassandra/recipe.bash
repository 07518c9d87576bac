# Cassandra from its Maven artifacts and cqlsh from PyPI, with the paths and the user of the public image `cassandra`.
# shellcheck shell=bash disable=SC2034,SC2154

maven_jars "$root/opt/cassandra/lib"
install "$root" python3
python3 -m pip install --quiet --target "$root/opt/python" --python-version 3.11 --only-binary :all: \
  cqlsh==6.2.2 cassandra-driver==3.30.1 >"$work/log" 2>&1 || unfetched

mkdir -p "$root/etc/cassandra"
cp "$recipe/jvm.options" "$recipe/logback.xml" "$root/etc/cassandra/"
cp "$recipe/cassandra-start" "$recipe/nodetool" "$root/usr/local/bin/"
printf '#!/bin/sh\nPYTHONPATH=/opt/python exec python3 /opt/python/bin/cqlsh "$@"\n' >"$root/usr/local/bin/cqlsh"
chmod 755 "$root/usr/local/bin/cqlsh"

chroot "$root" useradd --system --uid 999 --create-home cassandra
chroot "$root" install -d -o cassandra -g cassandra /etc/cassandra /var/lib/cassandra
config=(--config.cmd cassandra-start --config.user cassandra --config.exposedports 9042/tcp
  --config.volume /var/lib/cassandra --config.env PATH=/usr/local/bin:/usr/bin:/bin
  --config.env 'CLASSPATH=/etc/cassandra:/opt/cassandra/lib/*')
