#!/bin/sh
# Create .venv and install Elanus: alone if $1 is `base`, or with the development environment if it is `dev`.
# `.venv/.ready-$1` marks success. `dev` needs the Python of .python-version; `base` prefers it to the other supported ones.
# If something is missing, print one line that says what to install. Run by `make`; $PYTHON selects the interpreter.
set -eu
cd "$(dirname "$0")/.."

version=$(cat .python-version)
if [ "$1" = dev ]; then
    versions=$version extras="[dev]" subject="The development environment"
else
    versions=$(sed -n 's/.*Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml | xargs) extras= subject=Elanus
fi
wanted="Python $(echo "$versions" | sed 's/ / or /g')"

version_of() {
    "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null
}

is_supported() {
    case " $versions " in *" $(version_of "$1") "*) ;; *) return 1 ;; esac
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
choose() {
    [ -z "$chosen" ] && is_supported "$1" || return 0
    if "$1" -c 'import venv, ensurepip' 2>/dev/null; then chosen=$1; else without_venv=$(version_of "$1"); fi
}
if [ -n "${PYTHON:-}" ]; then
    choose "$PYTHON"
else
    for one in $versions; do
        choose "python$one"
        [ -n "$chosen" ] || [ "$(version_of python3)" != "$one" ] || choose python3
    done
    # Here, pyenv runs no Python at all if it lacks that of .python-version.
    [ -n "$chosen" ] || choose "$(cd / && python3 -c 'import sys; print(sys.executable)' 2>/dev/null)"
fi

if [ -z "$chosen" ]; then
    if [ -n "$without_venv" ]; then
        version=$without_venv
        echo "Python $version cannot make virtual environments; install what is missing: $(install_line)" >&2
    elif [ -n "${PYTHON:-}" ]; then
        echo "PYTHON=$PYTHON is not $wanted; leave PYTHON out, or install that: $(install_line)" >&2
    else
        echo "$subject needs $wanted; install it: $(install_line)" >&2
    fi
    exit 1
fi

if ! is_supported .venv/bin/python; then
    echo "Making .venv with Python $(version_of "$chosen")"
    rm -rf .venv
    "$chosen" -m venv .venv
fi
echo "Installing elanus$extras into .venv (once; a minute or two)"
if [ "$1" = dev ] && lock_has_wheels; then locked="--constraint requirements-dev.lock"; else locked=; fi
# shellcheck disable=SC2086 - two words or none
sh tools/install.sh .venv/bin/python $locked --editable ".$extras"
.venv/bin/python -m compileall -q src/elanus
touch ".venv/.ready-$1"
