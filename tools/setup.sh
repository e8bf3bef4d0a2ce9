#!/bin/sh
# Create .venv with the Python of .python-version and install Elanus with the extras in $1; `.venv/.ready-$1` marks success.
# If something is missing, print one line that says what to install. Run by `make`; $PYTHON selects the interpreter.
set -eu
cd "$(dirname "$0")/.."

version=$(cat .python-version)

is_supported() {
    [ "$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null)" = "$version" ]
}

# Print how to install that Python with venv.
install_line() {
    if command -v apt-get >/dev/null 2>&1 && [ -x "/usr/bin/python$version" ]; then
        as_root "apt-get install -y python$version-venv"
    elif command -v dnf >/dev/null 2>&1; then as_root "dnf install -y python$version"
    elif command -v brew >/dev/null 2>&1; then echo "brew install python@$version"
    else echo "uv python install $version, or see https://www.python.org/downloads/"
    fi
}

as_root() {
    if [ "$(id -u)" = 0 ]; then echo "$1"
    elif command -v sudo >/dev/null 2>&1; then echo "sudo sh -c '$1'"
    else echo "su -c '$1'"
    fi
}

# On a Mac, the versions in the lock file have wheels only for Apple silicon with macOS 15 or later.
lock_has_wheels() {
    [ "$(uname -s)" != Darwin ] || { [ "$(uname -m)" = arm64 ] && [ "$(sw_vers -productVersion | cut -d. -f1)" -ge 15 ]; }
}

without_venv=
chosen=
for candidate in "${PYTHON:-python3}" "${PYTHON:-python$version}"; do
    is_supported "$candidate" || continue
    if "$candidate" -c 'import venv, ensurepip' 2>/dev/null; then
        chosen=$candidate
        break
    fi
    without_venv=yes
done

if [ -z "$chosen" ]; then
    if [ -n "$without_venv" ]; then
        echo "Python $version cannot make virtual environments; install what is missing: $(install_line)" >&2
    elif [ -n "${PYTHON:-}" ]; then
        echo "PYTHON=$PYTHON is not Python $version; leave PYTHON out, or install that: $(install_line)" >&2
    else
        echo "Elanus needs Python $version; install it: $(install_line)" >&2
    fi
    exit 1
fi

if ! is_supported .venv/bin/python; then
    echo "Making .venv with Python $version"
    rm -rf .venv
    "$chosen" -m venv .venv
fi
echo "Installing Elanus into .venv with what it needs for: $1 (once; a minute or two)"
if [ "$1" = dev ] && lock_has_wheels; then locked="--constraint requirements-dev.lock"; else locked=; fi
# shellcheck disable=SC2086 - two words or none
sh tools/install.sh .venv/bin/python $locked --editable ".[$1]"
.venv/bin/python -m compileall -q src/elanus
touch ".venv/.ready-$1"
