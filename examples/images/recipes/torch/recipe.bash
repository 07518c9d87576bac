# PyTorch for CPUs, from conda-forge. The build with OpenBLAS is much smaller than the one with MKL.
# shellcheck shell=bash disable=SC2034,SC2154

conda=$root/opt/conda
micromamba create --yes --quiet --always-copy --no-pyc --prefix "$conda" --channel conda-forge \
  'pytorch=2.10=cpu_generic*' numpy >"$work/log" 2>&1 || unfetched
# The script names the interpreter by its path outside the image.
printf '#!/bin/sh\nexec python -m torch.distributed.run "$@"\n' >"$conda/bin/torchrun"
chmod 755 "$conda/bin/torchrun"
rm -rf "$conda"/{include,conda-meta,share/{doc,man}}
# The image's user cannot write bytecode, so each start would compile these modules again.
chroot "$root" /opt/conda/bin/python -c 'import torch, torch._dynamo, torch.distributed.run'
chroot "$root" useradd --create-home torch
config=(--config.user torch --config.workingdir /home/torch --config.env PATH=/opt/conda/bin:/usr/local/bin:/usr/bin:/bin)
