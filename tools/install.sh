#!/bin/sh
# tools/install.sh PYTHON ARG...: like `PYTHON -m pip install ARG...`, but with uv, which is ten times faster.
# uv does not read pip's configuration, so pip is used if that sets more than find-links and a certificate. pip is also
# used if uv fails, so that errors always come from pip.
set -eu
python=$1
shift
own=$(dirname "$0")/../.venv/bin
pip="-m pip --quiet --disable-pip-version-check"

by_uv() {
    ! "$python" $pip config list | grep -qE "(index|proxy|host|client-cert|constraint|binary|pre)[a-z-]*='.+'" &&
        { [ -x "$own/uv" ] || "$own/python" $pip install uv; } &&
        env ${PIP_CERT:+SSL_CERT_FILE="$PIP_CERT"} ${PIP_DEFAULT_TIMEOUT:+UV_HTTP_TIMEOUT="$PIP_DEFAULT_TIMEOUT"} \
            "$own/uv" pip install --quiet --python "$python" ${PIP_FIND_LINKS:+--find-links "$PIP_FIND_LINKS"} "$@"
}

by_uv "$@" 2>/dev/null || "$python" $pip install "$@"
