#!/bin/sh
# The steps of a build, inside its task. The first argument names the step.
set -eu
private=/run/build
work=/cache/work
kept=/cache/kept
export HOME=$private TMPDIR=$kept/tmp CONTAINERS_STORAGE_CONF=$private/storage.conf CONTAINERS_CONF=$private/containers.conf
export BUILDAH_ISOLATION=chroot BUILDAH_NOPIVOT=true
policy=--signature-policy=$private/policy.json

used_kib() { du -skx /cache 2>/dev/null | cut -f 1; }
free_kib() { df -Pk /cache | tail -n 1 | tr -s ' ' | cut -d ' ' -f 4; }

step=$1
shift
case $step in
  # The task's main process. It ends with its input, and keeps a sound cache of up to $1 KiB.
  main)
    while [ -n "$(timeout 120 head -c 1)" ]; do :; done
    [ $$ != 1 ] || kill -9 -1 2>/dev/null || :
    exec 9>/cache/lock
    if flock -w 1 9; then
      rm -rf $work
      if [ -e $kept/dirty ] || [ "$(used_kib)" -gt "$1" ]; then
        buildah rm --all >/dev/null 2>&1 || :
        touch $kept/dirty
        rm -rf ${kept:?}/store ${kept:?}/tmp
      fi
    fi
    [ -e $private/built ]
    ;;
  # Holds the cache, and reports the builder's version and then the disk. It measures the cache whenever the free space
  # has fallen by $1 KiB.
  hold)
    command -v buildah >/dev/null || { echo "buildah is not installed" >&2 && exit 1; }
    exec 9>/cache/lock
    command -v flock >/dev/null || { echo "flock is not installed" >&2 && exit 1; }
    until flock -w 1 9; do echo waiting; done
    # buildah does not sync its store, so a reboot or an interrupted build may have damaged it.
    boot=$kept/boot-$(cat /proc/sys/kernel/random/boot_id)
    if [ -e $kept/dirty ] || [ ! -e "$boot" ]; then rm -f "$boot" && rm -rf $kept; fi
    rm -rf $work
    mkdir -p /tmp /var/tmp $private $work/0 $kept/tmp $kept/bases
    touch "$boot" $private/ignore
    echo '{"default": [{"type": "insecureAcceptAnything"}]}' >$private/policy.json
    printf '%s\n' '[storage]' 'driver = "overlay"' "graphroot = \"$kept/store\"" "runroot = \"$work/run\"" \
      '[storage.options.overlay]' 'skip_mount_home = "true"' >"$CONTAINERS_STORAGE_CONF"
    # Steps use the task's network, so buildah never runs a network backend. It still refuses to start without one.
    # Every version since 1.24 knows netavark, and only looks for its program. Newer ones do not know cni.
    mkdir $work/helpers
    printf '%s\n' '#!/bin/sh' 'echo "a step cannot have a network of its own" >&2' 'exit 1' >$work/helpers/netavark
    chmod +x $work/helpers/netavark
    printf '%s\n' '[network]' 'network_backend = "netavark"' "network_config_dir = \"$work/networks\"" \
      '[engine]' "helper_binaries_dir = [\"$work/helpers\"]" >"$CONTAINERS_CONF"
    # Another version may have cached wrong layers, such as those that lack the writes to a volume.
    version=$(buildah --version)
    if [ "$version" != "$(cat $kept/version 2>/dev/null)" ]; then
      rm -rf $kept/store $kept/bases/*
      echo "$version" >$kept/version
    fi
    version=${version#* version }
    echo "version ${version%% *}"
    cd $kept/bases
    echo ready ./*
    level=$(free_kib)
    while sleep 0.5; do
      free=$(free_kib)
      echo "free $free"
      [ "$free" -le "$level" ] || level=$free
      [ $((level - free)) -lt "$1" ] || { level=$free && echo "used $(used_kib)"; }
    done
    ;;
  file) cat >"$private/$1" ;;
  # The sender ends its input only if the archive has the digest that it has announced.
  context) tar -xpof - -C $work && cat >/dev/null ;;
  # Prints a digest and the path of each regular file among its arguments. A link could lead out of the context.
  digests)
    for path; do
      file=$(realpath "$work/0/$path" 2>/dev/null) || continue
      if [ -f "$file" ] && [ "${file#"$work"/0/}" != "$file" ]; then
        echo "$({ echo "$path" && stat -c %a "$file" && cat "$file"; } | sha256sum | cut -c 1-16) $path"
      fi
    done
    ;;
  base)
    cat >$work/base.tar
    touch $kept/dirty
    id=$(buildah pull --quiet $policy docker-archive:$work/base.tar)
    buildah tag "$id" "localhost/base:$1"
    touch "$kept/bases/$1"
    rm $work/base.tar $kept/dirty
    ;;
  # Without the capability SYS_CHROOT, a step cannot leave its root directory. The task lacks the other three.
  build)
    layers=true
    # No cache key can precede the ONBUILD steps of a base image. On a base without a history, buildah 1.28 cannot
    # store a second layer. One layer for each stage avoids both, and is never cached.
    while read -r line; do
      case $line in 'FROM '*localhost/base:*) tag=${line#*localhost/base:} ;; *) continue ;; esac
      facts=$(buildah inspect --type=image --format='{{len .OCIv1.History}} {{.Docker.Config.OnBuild}}' \
        "localhost/base:${tag%% *}" </dev/null) || layers=false
      case $facts in '0 '* | *[Aa][Rr][Gg]' '* | *--chown=* | *--mount=*) layers=false ;; esac
    done <$private/Dockerfile
    touch $kept/dirty
    {
      buildah build $policy --pull-never --layers=$layers --force-rm --format=docker --iidfile=$private/id \
        --cap-drop=SYS_CHROOT,AUDIT_WRITE,MKNOD,NET_RAW --ignorefile=$private/ignore --file=$private/Dockerfile \
        "$@" $work/0 2>&1 || [ $? -lt 128 ] && rm $kept/dirty
    } | tee /proc/1/fd/1
    [ -s $private/id ]
    ;;
  export)
    buildah push --quiet $policy "$(cat $private/id)" docker-archive:/dev/stdout
    touch $private/built
    ;;
  note) printf '%s\n' "$1" >/proc/1/fd/1 ;;
esac
