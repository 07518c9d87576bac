#!/usr/bin/env bash
# Packs programs from Debian's own packages into OCI archives: real images for whoever has no registry at hand.
#
#   examples/images/build.sh DIR [nginx] [redis] [postgres] [zookeeper] [debian-python] [spark] [spark-rialto] [dask]
#
# writes DIR/NAME.tar for each, to be brought in by `rialto image import DIR/NAME.tar`. All stand on one layer, a minimal Debian, which
# is kept in DIR/layout: another run with more names adds to it. Without names it makes the first three. spark, of 600 MB, is PyPI's
# pyspark on Debian's Java, and spark-rialto adds the plugin from sdk/spark. dask has Dask and the SDK from sdk/python.
# Needs root, debootstrap, umoci and skopeo; also Python's pip for the last three, and javac for spark-rialto.
# Each directory in recipes/ is a further name. README.md describes them.
set -euo pipefail

suite=bookworm
dask_version=2026.11.0
usage() { sed -n '4,5s/^# *//p' "$0" >&2; exit 2; }
(($# >= 1)) || usage
here=$(dirname "$(realpath "$0")")
dir=$1
shift
names=("$@")
(($#)) || names=(nginx redis postgres)
for name in "${names[@]}"; do
  [[ ! -f $here/recipes/$name/recipe.bash ]] || continue
  [[ $name =~ ^(nginx|redis|postgres|zookeeper|debian-python|spark|spark-rialto|dask)$ ]] || { echo "build: no such image: $name" >&2; usage; }
done
((EUID == 0)) || { echo "build: only root can make a root" >&2; exit 1; }
for tool in debootstrap umoci skopeo; do
  command -v "$tool" >/dev/null || { echo "build: $tool is missing: apt-get install $tool" >&2; exit 1; }
done

mkdir -p "$dir"
dir=$(realpath "$dir")
# Whoever finds another at work here waits: half a layer is no layer.
exec {turn}>"$dir/.turn"
flock "$turn"
layout=$dir/layout
work=$(mktemp -d "$dir/build.XXXXXX")
mounted=()
finish() {
  for at in "${mounted[@]}"; do umount -l "$at" 2>/dev/null || true; done
  rm -rf "$work"
}
trap finish EXIT
# The host's temporary directory does not exist in an image.
chroot() { env -u TMPDIR -u TMP -u TEMP chroot "$@"; }

# What nobody reads in a container.
slim() {
  rm -rf "$1"/var/cache/apt/* "$1"/var/lib/apt/lists/* "$1"/usr/share/{doc,man,locale,info}/* "$1"/var/log/*.log "$1"/etc/resolv.conf
  rm -f "$1"/usr/sbin/policy-rc.d
}

# Exit code 3: Debian's archive, or PyPI, does not give what is wanted, or cannot be reached.
unfetched() {
  tail "$work/log" >&2
  exit 3
}

base() {
  umoci init --layout "$layout"
  umoci new --image "$layout:base"
  umoci unpack --image "$layout:base" "$work/base"
  debootstrap --variant=minbase "$suite" "$work/base/rootfs" >"$work/log" 2>&1 || unfetched
  slim "$work/base/rootfs"
  umoci repack --image "$layout:base" "$work/base"
  rm -rf "$work/base"
}

# Installs packages in an unpacked image, as in a machine whose services do not start.
install() {
  local root=$1
  shift
  printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
  chmod 755 "$root/usr/sbin/policy-rc.d"
  cp -L /etc/resolv.conf "$root/etc/resolv.conf"
  cp -rL /etc/apt/{apt,auth}.conf.d "$root/etc/apt/" 2>/dev/null || true
  # Another release's packages would not fit; the root has a source of its own.
  if (. /etc/os-release && [[ ${VERSION_CODENAME-} = "$suite" ]]); then
    cp -rL /etc/apt/sources.list{,.d} "$root/etc/apt/" 2>/dev/null || true
  fi
  mount -t proc proc "$root/proc"
  mounted+=("$root/proc")
  DEBIAN_FRONTEND=noninteractive chroot "$root" sh -c \
    "apt-get update -qq && apt-get install -y -qq --no-install-recommends $*" >"$work/log" 2>&1 || unfetched
  umount "$root/proc"
}

image() {
  local name=$1 root=$work/$1/rootfs
  umoci unpack --image "$layout:base" "$work/$name"
  case $name in
    nginx)
      install "$root" nginx-light
      # One process in front, and its logs where a container's belong.
      ln -sf /dev/stdout "$root/var/log/nginx/access.log"
      ln -sf /dev/stderr "$root/var/log/nginx/error.log"
      config=(--config.cmd nginx --config.cmd -g --config.cmd 'daemon off;' --config.exposedports 80/tcp --config.stopsignal SIGQUIT)
      ;;
    redis)
      install "$root" redis-server
      mkdir -p "$root/data"
      chroot "$root" chown redis:redis /data
      config=(--config.cmd redis-server --config.cmd --bind --config.cmd '0.0.0.0' --config.cmd --protected-mode --config.cmd no
        --config.user redis --config.workingdir /data --config.volume /data --config.exposedports 6379/tcp)
      ;;
    postgres)
      install "$root" postgresql
      rm -rf "$root"/var/lib/postgresql/*/main
      mkdir -p "$root/var/lib/postgresql/data"
      chroot "$root" chown postgres:postgres /var/lib/postgresql/data

      cp "$here/postgres-start" "$root/usr/local/bin/"
      config=(--config.cmd postgres-start --config.user postgres --config.exposedports 5432/tcp --config.stopsignal SIGINT
        --config.volume /var/lib/postgresql/data --config.env PGDATA=/var/lib/postgresql/data)
      ;;
    zookeeper)
      install "$root" openjdk-17-jre-headless libzookeeper-java
      chroot "$root" useradd zookeeper
      chroot "$root" install -d -o zookeeper -g zookeeper /data /datalog
      cp "$here/zookeeper-start" "$root/usr/local/bin/"
      printf '#!/bin/sh\nexec java org.apache.zookeeper.ZooKeeperMain "$@"\n' >"$root/usr/local/bin/zkCli.sh"
      chmod 755 "$root/usr/local/bin/zkCli.sh"
      config=(--config.cmd zookeeper-start --config.user zookeeper --config.exposedports 2181/tcp
        --config.volume /data --config.volume /datalog --config.env PATH=/usr/local/bin:/usr/bin:/bin
        --config.env CLASSPATH=/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar)
      ;;
    debian-python)
      install "$root" python3-flask python3-psycopg2 python3-redis gunicorn
      config=(--config.cmd python3 --config.env PATH=/usr/local/bin:/usr/bin:/bin)
      ;;
    spark)
      install "$root" openjdk-17-jre-headless python3 procps
      python3 -m pip download --quiet --no-deps --dest "$work" pyspark==4.3.0 >"$work/log" 2>&1 || unfetched
      mkdir -p "$root/opt/spark/python/lib"
      # What its own installer would put beside the Python package, and no more.
      tar -xzf "$work"/pyspark-*.tar.gz -C "$root/opt/spark" --strip-components=2 --wildcards '*/deps/bin' '*/deps/jars'
      tar -xzf "$work"/pyspark-*.tar.gz -C "$root/opt/spark/python" --strip-components=1 --wildcards '*/pyspark' '*/lib/*.zip'
      rm -f "$work"/pyspark-*.tar.gz
      # The plugin is compiled against these.
      rm -rf "$dir/spark-jars"
      cp -rl "$root/opt/spark/jars" "$dir/spark-jars"
      chroot "$root" useradd --create-home spark
      config=(--config.user spark --config.workingdir /home/spark --config.env SPARK_HOME=/opt/spark
        --config.env PYTHONPATH="/opt/spark/python:$(cd "$root" && printf /%s opt/spark/python/lib/py4j-*.zip)"
        --config.env PYSPARK_PYTHON=python3 --config.env PATH=/opt/spark/bin:/usr/local/bin:/usr/bin:/bin)
      ;;
    dask)
      install "$root" python3
      local pip=(python3 -m pip install --quiet --target "$root/opt/python")
      "${pip[@]}" --python-version 3.11 --only-binary :all: "distributed==$dask_version" >"$work/log" 2>&1 || unfetched
      # pip builds a package in its source directory.
      cp -r "$here/../../sdk/python" "$work/sdk"
      "${pip[@]}" --no-deps "$work/sdk" >"$work/log" 2>&1 || unfetched
      chroot "$root" useradd --create-home dask
      config=(--config.user dask --config.workingdir /home/dask --config.env PYTHONPATH=/opt/python
        --config.env PATH=/usr/local/bin:/usr/bin:/bin)
      ;;
  esac
  slim "$root"
  umoci repack --image "$layout:$name" "$work/$name"
  umoci config --image "$layout:$name" "${config[@]}"
  rm -rf "${work:?}/$name"
  archive "$name"
}

# The plugin is a layer of its own, so a change to it does not pack Spark again.
spark_rialto() {
  [[ $dir/spark.tar -nt $0 ]] || image spark
  "$here/../../sdk/spark/build.sh" "$work/rialto-spark.jar" "$dir/spark-jars"
  chmod 644 "$work/rialto-spark.jar"
  tar -cf "$work/plugin.tar" -C "$work" --transform 's|^|opt/spark/jars/|' rialto-spark.jar
  umoci raw add-layer --image "$layout:spark" --tag spark-rialto "$work/plugin.tar"
  archive spark-rialto
}

archive() {
  rm -f "$dir/$1.tar"
  skopeo copy -q "oci:$layout:$1" "oci-archive:$dir/$1.tar:$1:latest"
  echo "$dir/$1.tar"
}

source "$here/recipes/build.bash"
grep -x base >/dev/null < <(umoci ls --layout "$layout" 2>/dev/null) || { rm -rf "$layout"; base; }
for name in "${names[@]}"; do
  if [[ -f $here/recipes/$name/recipe.bash ]]; then build_recipe "$name"
  elif [[ $name = spark-rialto ]]; then spark_rialto; else image "$name"; fi
done
