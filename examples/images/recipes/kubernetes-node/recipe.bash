# A Kubernetes node: the kubelet, kube-proxy and CoreDNS from conda-forge, and containerd from Debian.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" containerd runc containernetworking-plugins iptables iproute2 ca-certificates busybox-static catatonit
find "$root/usr/lib/cni" -type f ! -name ptp ! -name host-local ! -name loopback ! -name portmap -delete
micromamba create --yes --quiet --no-deps --prefix "$work/conda" --channel conda-forge \
  kubernetes-node=1.34.3 kubernetes-client=1.34.3 coredns=1.8.4 >"$work/log" 2>&1 || unfetched
cp "$work"/conda/bin/{kubelet,kube-proxy,kubectl,coredns} "$recipe/node-start" "$root/usr/local/bin/"
cp -r "$recipe/settings" "$root/etc/node"

# Two images for pods, so that a node needs no registry. `sandbox` holds a pod's namespaces, and `demo` is BusyBox.
mkdir -p "$work"/pod/{bin,tmp} "$root/opt/images"
cp -L "$root/bin/busybox" "$root/usr/bin/catatonit" "$work/pod/bin/"
chroot "$work/pod" /bin/busybox --install -s /bin
chmod 1777 "$work/pod/tmp"
tar -cf "$work/pod.tar" -C "$work/pod" .
umoci init --layout "$work/pods"
umoci new --image "$work/pods:files"
umoci raw add-layer --image "$work/pods:files" "$work/pod.tar"
umoci config --image "$work/pods:files" --tag sandbox --config.cmd /bin/catatonit --config.cmd=-P
umoci config --image "$work/pods:files" --tag demo --config.cmd sh --config.env PATH=/bin
for tag in sandbox demo; do
  skopeo copy -q "oci:$work/pods:$tag" "docker-archive:$root/opt/images/$tag.tar:localhost/$tag:1"
done

rm -rf "$work"/{conda,pod,pod.tar,pods}
config=(--config.cmd node-start --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
