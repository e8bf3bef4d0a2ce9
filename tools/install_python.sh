#!/bin/sh
# tools/install_python.sh ROOT [PLATFORM]: put conda-forge's build of the supported Python into /usr/local of another root
# file system, since Debian 12 has only an older one. PLATFORM is conda's name, such as linux-aarch64. Needs micromamba.
set -eu
version=$(cat "$(dirname "$0")/../.python-version")
staged=$(mktemp -d)
trap 'rm -rf "$staged"' EXIT

micromamba create --quiet --yes --no-rc --prefix "$staged/python" --relocate-prefix /usr/local ${2:+--platform "$2"} \
    --override-channels --channel conda-forge "python=$version" >/dev/null
mkdir -p "$1/usr/local"
cp -a "$staged/python/bin" "$staged/python/lib" "$staged/python/share" "$staged/python/ssl" "$1/usr/local/"
