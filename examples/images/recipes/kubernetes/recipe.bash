# The three programs of the Kubernetes control plane, from conda-forge. They are statically linked.
# shellcheck shell=bash disable=SC2034,SC2154

micromamba create --yes --quiet --no-deps --prefix "$work/conda" --channel conda-forge kubernetes-server=1.34.3 \
  >"$work/log" 2>&1 || unfetched
cp "$work"/conda/bin/kube-{apiserver,controller-manager,scheduler} "$root/usr/local/bin/"
rm -rf "$work/conda"
config=(--config.user nobody --config.env PATH=/usr/local/bin:/usr/bin:/bin)
