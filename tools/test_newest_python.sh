#!/bin/sh
# Run `make test test-rest` with the newest Python, in a clone of the last commit, so that .venv stays as it is.
# It takes that Python from the PATH, or else installs it into .services with micromamba.
set -eu
cd "$(dirname "$0")/.."
version=3.14

if "python$version" -c 'import venv, ensurepip' 2>/dev/null; then
    python=python$version
elif command -v micromamba >/dev/null 2>&1; then
    python=$PWD/.services/python$version/bin/python
    [ -x "$python" ] || micromamba create --quiet --yes --prefix "${python%/bin/python}" --channel conda-forge "python=$version" pip
else
    echo "This needs python$version with venv, or micromamba." >&2
    exit 1
fi

clone=$(mktemp -d)
trap 'rm -rf "$clone"' EXIT
git clone --quiet . "$clone"
make -C "$clone" test test-rest PYTHON="$python"
