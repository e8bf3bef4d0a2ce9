#!/bin/bash
# Builds what `make test-kubernetes` needs into DIRECTORY: the Kubernetes programs, and the kernel and disk of a QEMU guest.
#   build_guest.sh DIRECTORY [tools|disk]...    a part that is up to date is not built again; it takes 3 GB
#   build_guest.sh --check                      only whether this machine can build it
set -euo pipefail
if ! { [ "$(id -u) $(uname -m)" = "0 x86_64" ] && grep -qs bookworm /etc/os-release && command -v micromamba >/dev/null; }; then
    echo "The Kubernetes tests did NOT run: their guest needs root on Debian 12 (x86-64), and micromamba." >&2
    exit 1
fi
[ "${1:-}" != --check ] || exit 0
checkout=$(realpath "$(dirname "$0")/../..")
mkdir -p "${1:?usage: build_guest.sh DIRECTORY [tools|disk]...}"
target=$(realpath "$1")
shift

tools() {
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y -qq --no-install-recommends \
        qemu-system-x86 mmdebstrap socat openssh-client e2fsprogs gcc libc6-dev >/dev/null
    micromamba create -q -y -p "$target/tools" -c conda-forge \
        kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm traefik
}

disk() {
    local root=$target/root
    rm -rf "$root" "$target/disk.img" "$target/key" "$target/key.pub"
    ssh-keygen -q -t ed25519 -N '' -C guest -f "$target/key"
    mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --include=linux-image-cloud-amd64,containerd,runc,containernetworking-plugins,ipvsadm,iptables,conntrack \
        --include=iproute2,kmod,procps,mount,dropbear-bin,dnsmasq-base,tzdata \
        bookworm "$root"
    cp "$root"/boot/vmlinuz-* "$target/vmlinuz"
    cp "$root"/boot/initrd.img-* "$target/initrd"
    cp "$target"/tools/bin/{kubelet,kube-proxy,traefik} "$root/usr/local/bin/"
    # Containers get Python and the dependencies from the guest's /usr; `image.py` says why.
    sh "$checkout/tools/install_python.sh" "$root"
    "$root/usr/local/bin/python3" -m compileall -qf -x /test/ "$root/usr/local/lib/python$(cat "$checkout/.python-version")"
    "$checkout/.venv/bin/uv" pip install --quiet --python "$root/usr/local/bin/python3" --link-mode copy --compile-bytecode \
        --constraints "$checkout/requirements-dev.lock" --requirements "$checkout/pyproject.toml" --extra cluster
    install -D -m 600 "$target/key.pub" "$root/root/.ssh/authorized_keys"
    install -m 755 "$checkout/tests/kubernetes/guest_init.sh" "$root/guest-init"
    mkdir -p "$root/etc/dropbear"
    : >"$root/etc/resolv.conf"
    echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
    openssl rand -hex 16 >"$root/etc/machine-id"
    mkfs.ext4 -q -O ^has_journal -d "$root" "$target/disk.img" 16G
    rm -rf "$root"
}

for part in ${@:-tools disk}; do
    # The disk has the dependencies, so it is out of date when they change.
    [ "$target/.built-$part" -nt "$checkout/requirements-dev.lock" ] && continue
    echo "building the $part in $target"
    "$part"
    touch "$target/.built-$part"
done
