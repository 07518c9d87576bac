# Snakemake 9 and its cluster-sync executor, from PyPI. Debian's package depends on over 600 MB of cloud libraries.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" python3
# pip installs only wheels for another Python, and PyPI has none of this dependency.
python3 -m pip wheel --quiet --wheel-dir "$work/wheels" connection-pool >"$work/log" 2>&1 || unfetched
python3 -m pip install --quiet --no-compile --target "$root/usr/local/lib/python3.11/dist-packages" \
  --python-version 3.11 --only-binary :all: --find-links "$work/wheels" \
  snakemake==9.27.2 snakemake-executor-plugin-cluster-sync==0.1.5 >"$work/log" 2>&1 || unfetched
printf '#!/bin/sh\nexec python3 -m snakemake "$@"\n' >"$root/usr/local/bin/snakemake"
chmod 755 "$root/usr/local/bin/snakemake"
# The image's user cannot write bytecode, so each job would compile these modules again.
chroot "$root" python3 -m compileall -q /usr/local/lib/python3.11
chroot "$root" useradd --create-home --uid 1000 snakemake
config=(--config.cmd snakemake --config.user snakemake --config.workingdir /home/snakemake
  --config.env PATH=/usr/local/bin:/usr/bin:/bin --config.env LANG=C.UTF-8)
