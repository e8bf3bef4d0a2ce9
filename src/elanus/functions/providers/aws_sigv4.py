"""AWS Signature Version 4, which proves possession of the secret key with a chain of HMACs over the request.

botocore is not used: its signer reads the system clock and not the injected one, and it would add a large dependency
for one kind of request, a POST of JSON without a query.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping
from datetime import UTC, datetime
from urllib.parse import quote, urlsplit

from elanus.base.runtime.interfaces import Clock
from elanus.functions.providers.http import Sign

_ALGORITHM = "AWS4-HMAC-SHA256"


def aws_signer(clock: Clock, key_id: str, secret: str, region: str, service: str) -> Sign:
    """Return a function that computes the signature headers of a JSON POST to a URL without a query."""

    def sign(url: str, body: bytes) -> Mapping[str, str]:
        instant = datetime.fromtimestamp(clock.now_ms() / 1000, UTC).strftime("%Y%m%dT%H%M%SZ")
        parts = urlsplit(url)
        headers = {"content-type": "application/json", "host": parts.netloc, "x-amz-date": instant}
        signed = ";".join(headers)
        # SigV4 escapes the already escaped path a second time.
        lines = ["POST", quote(parts.path), "", *(f"{name}:{value}" for name, value in headers.items()), "", signed]
        request = "\n".join([*lines, hashlib.sha256(body).hexdigest()])
        scope = f"{instant[:8]}/{region}/{service}/aws4_request"
        text = "\n".join([_ALGORITHM, instant, scope, hashlib.sha256(request.encode()).hexdigest()])
        key = f"AWS4{secret}".encode()
        for part in scope.split("/"):
            key = _hash(key, part)
        signature = _hash(key, text).hex()
        identity = f"Credential={key_id}/{scope}, SignedHeaders={signed}, Signature={signature}"
        return {"X-Amz-Date": instant, "Authorization": f"{_ALGORITHM} {identity}"}

    return sign


def _hash(key: bytes, text: str) -> bytes:
    return hmac.new(key, text.encode(), hashlib.sha256).digest()
