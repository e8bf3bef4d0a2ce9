#!/bin/sh
# Install missing services for the real-cluster tests: etcd, S3 servers (Ceph's gateway and MinIO), nginx, Prometheus, and
# the tools for network namespaces. Uses apt as root, and conda-forge for MinIO if micromamba is available. Otherwise it prints
# what is missing, and the tests skip.
set -eu
cd "$(dirname "$0")/.."

missing=
need() { # command, packages
    command -v "$1" >/dev/null 2>&1 || [ -x "/usr/sbin/$1" ] || missing="$missing $2"
}
need etcd etcd-server
need etcdctl etcd-client
need radosgw "ceph-mon ceph-osd ceph-mgr radosgw ceph-common uuid-runtime"
need nginx nginx-light
need promtool prometheus
need ip iproute2
need nft nftables
need unshare util-linux

if [ -n "$missing" ]; then
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get update -qq
        # shellcheck disable=SC2086 - one word per package
        apt-get install -y -qq --no-install-recommends $missing >/dev/null
    else
        echo "the tests of a real cluster need:$missing" >&2
    fi
fi

if ! command -v minio >/dev/null 2>&1 && [ ! -x .services/minio/bin/minio ]; then
    if command -v micromamba >/dev/null 2>&1; then
        micromamba create --yes --quiet --prefix .services/minio --channel conda-forge minio-server >/dev/null
    else
        echo "the tests of MinIO need: minio, on PATH or in .services/minio/bin" >&2
    fi
fi

# PyTorch without CUDA's libraries, for the tests of `index.device`.
if [ ! -d .services/torch ] && command -v micromamba >/dev/null 2>&1; then
    version=$(cat .python-version)
    micromamba create --yes --quiet --prefix .services/torch --channel conda-forge "python=$version" pytorch-cpu >/dev/null
    # Under another Python, PyTorch finds its libraries only in its own directory.
    rm -r ".services/torch/lib/python$version/site-packages/torch/lib"
    ln -s ../../.. ".services/torch/lib/python$version/site-packages/torch/lib"
fi
