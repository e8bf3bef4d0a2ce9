"""Formats a certificate's subject as a string."""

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
"""Abbreviations of attribute names; other names are used as they are."""
_SPECIAL: Final = re.compile(r'[,+"\\<>;]|^[ #]| \Z|[^ -~]')


def subject_of(certificate: Mapping[str, Any]) -> str:
    """Format the subject of a certificate from Python's `ssl` as in RFC 2253, most specific part first.

    An example is `CN=reader,O=Example`. gRPC's own server calls this `x509_subject`.
    """
    return ",".join(
        "+".join(f"{_SHORT.get(name, name)}={_SPECIAL.sub(_escape, value)}" for name, value in reversed(part))
        for part in reversed(certificate.get("subject", ()))
    )


def _escape(found: re.Match[str]) -> str:
    char = found[0]
    return f"\\{char}" if " " <= char <= "~" else "".join(f"\\{byte:02X}" for byte in char.encode())
