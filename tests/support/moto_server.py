"""Runs moto's server with atomic conditional writes: `python moto_server.py OPTION...`.

moto serves each request in its own thread, and takes no lock between testing a precondition and storing the object.
Now and then two writers of one key both succeed, which S3 never allows. Here, requests for objects take turns.
"""

from __future__ import annotations

import threading
from typing import Any

from moto.s3.responses import S3Response
from moto.server import main

_respond = S3Response._key_response
_object_lock = threading.Lock()


def respond_in_turn(*arguments: Any) -> Any:
    """Answer a request for an object. Its body has been read by now, so a stalled client holds up no other."""
    with _object_lock:
        return _respond(*arguments)


if __name__ == "__main__":
    S3Response._key_response = respond_in_turn
    main()
