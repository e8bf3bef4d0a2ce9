#!/bin/sh
# Set up a Windows CPython under Wine in the directory $1, with the Windows wheels of the pinned dependencies.
# Afterwards `$1/python` runs it. Needs x86-64 Linux, Wine 8 or later, GNU ld, micromamba, and `make setup`.
set -eu
cd "$(dirname "$0")/.."
mkdir -p "$1"
target=$(cd "$1" && pwd)
windows=$target/windows
version=$(cat .python-version)

for tool in wine wineserver ld micromamba; do
    command -v "$tool" >/dev/null 2>&1 || {
        echo "$tool is missing: install Wine and binutils (apt-get install wine wine64 binutils), and micromamba" >&2
        exit 1
    }
done

# No Mono, Gecko, debugger or menus, and no mount manager, which makes each stat eight times slower.
# Python's own C and OpenMP runtimes, since Wine's lack calls of NumPy and faiss.
cat >"$target/environment" <<END
export WINEPREFIX="$target/prefix" WINEDEBUG=-all WINEPATH="Z:$windows/Library/bin" LC_ALL=C.UTF-8
export WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe,winemenubuilder.exe,mountmgr.sys=;ucrtbase,vcomp140,msvcp140,vcruntime140,vcruntime140_1=n,b"
unset DISPLAY WAYLAND_DISPLAY XDG_CACHE_HOME PYTHONPATH PYTHONHOME PYTHONDONTWRITEBYTECODE
END
cat >"$target/python" <<END
#!/bin/sh
. "$target/environment"
exec wine "$windows/python.exe" "\$@"
END
chmod +x "$target/python"

make_prefix() (
    . "$target/environment"
    [ -f "$target/prefix-ready" ] && return
    rm -rf "$WINEPREFIX"
    unset WINEPATH
    WINEDLLOVERRIDES=mscoree,mshtml,winemenubuilder.exe= wine winecfg -v win10
    wineserver --wait
    touch "$target/prefix-ready"
)
make_prefix </dev/null &
prefix=$!

if [ ! -f "$target/python-ready" ]; then
    rm -rf "$windows"
    micromamba create --yes --quiet --no-rc --root-prefix "$target/mamba" --prefix "$windows" --platform win-64 \
        --override-channels --channel conda-forge "python=$version" >/dev/null
    rm -rf "$target/mamba"
    # Wheels written in Rust get random bytes from a library that Wine 8 lacks. This one forwards the call.
    printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$target/random.def"
    ld -m i386pep --shared -e 0 -o "$windows/bcryptprimitives.dll" "$target/random.def"
    # Wine's WMI aborts the process, and Python's `platform` works without it.
    rm -f "$windows/DLLs/_wmi.pyd"
    touch "$target/python-ready"
fi

# uv does not read pip's variables.
if [ -n "${PIP_CERT:-}" ]; then export SSL_CERT_FILE="$PIP_CERT"; fi
if [ -n "${PIP_DEFAULT_TIMEOUT:-}" ]; then export UV_HTTP_TIMEOUT="$PIP_DEFAULT_TIMEOUT"; fi

# uv, because pip would evaluate markers such as sys_platform for this machine.
install() {
    .venv/bin/uv pip install --quiet --python .venv/bin/python --target "$windows/Lib/site-packages" \
        --only-binary :all: --python-platform windows --python-version "$version" --link-mode copy \
        --constraint requirements-dev.lock "$@"
}
rm -rf "$target/wheel"
.venv/bin/uv build --quiet --python .venv/bin/python --wheel --out-dir "$target/wheel"
install --reinstall-package elanus "$target"/wheel/*.whl pytest hypothesis psutil
wait "$prefix"
