"""The subject of a certificate as one text."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

_SHORT: Final = {
    "commonName": "CN",
    "countryName": "C",
    "domainComponent": "DC",
    "givenName": "GN",
    "localityName": "L",
    "organizationName": "O",
    "organizationalUnitName": "OU",
    "stateOrProvinceName": "ST",
    "streetAddress": "street",
    "surname": "SN",
    "userId": "UID",
}
"""Other names stand for themselves."""
_SPECIAL: Final = re.compile(r'[,+"\\<>;]|^[ #]| \Z|[^ -~]')


def subject_of(certificate: Mapping[str, Any]) -> str:
    """Of a certificate as Python's `ssl` tells it, in the form of RFC 2253, the most specific part first:
    `CN=reader,O=Example`. It is what gRPC's own server calls `x509_subject`."""
    return ",".join(
        "+".join(f"{_SHORT.get(name, name)}={_SPECIAL.sub(_escaped, value)}" for name, value in reversed(part))
        for part in reversed(certificate.get("subject", ()))
    )


def _escaped(found: re.Match[str]) -> str:
    char = found[0]
    return f"\\{char}" if " " <= char <= "~" else "".join(f"\\{byte:02X}" for byte in char.encode())
