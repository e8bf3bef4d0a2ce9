"""Call aliases wrap functions, so none may run while a request is served."""

import os
import subprocess
import sys

import pytest

# Loaded by every process that the test starts. It logs each function that is called through a wrapper.
PROBE = """
import os, sys, threading

def log_wrappers(frame, event, _):
    if event == "call" and frame.f_code.co_qualname == "_wrap.<locals>.call":
        with open(os.environ["WRAPPER_LOG"], "a") as log:
            print(frame.f_locals["function"].__qualname__, file=log)

sys.setprofile(log_wrappers)
threading.setprofile(log_wrappers)
"""
CLIENT = """
import asyncio, os, sys
import elanus

def requests(client, key):
    yield client.insert("c", [{"id": key, "vector": [0.1, key], "text": "a"}])
    yield client.search("c", [[0.1, key]], limit=1)
    yield client.search("c", [[0.1, key]], limit=1, filter=f"id >= {key}", output_fields=["text"])
    yield client.get("c", [key])

async def main():
    blocking, concurrent = elanus.connect(sys.argv[1]), await elanus.connect_async(sys.argv[1])
    blocking.create_collection("c", dimension=2, consistency_level="Strong")
    for key in range(1, 5):
        if key == 3:  # The connections are open, and the requests' templates are built.
            open(os.environ["WRAPPER_LOG"], "w").close()
        assert all(requests(blocking, key))
        assert all([await request for request in requests(concurrent, key + 10)])
    from elanus.base.runtime.backoff import Backoff
    Backoff(None, 1, 2)  # This has a wrapper, which shows that the probe works.
    print(open(os.environ["WRAPPER_LOG"]).read())
    await concurrent.close()
    blocking.close()

asyncio.run(main())
"""


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_embedded", [False, True])
def test_no_wrapper_runs_in_a_search_get_or_insert(serve, tmp_path, monkeypatch, is_embedded):
    (tmp_path / "sitecustomize.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")])))
    monkeypatch.setenv("WRAPPER_LOG", str(tmp_path / "wrappers.log"))
    target = str(tmp_path / "store") if is_embedded else serve().uri
    client = subprocess.run([sys.executable, "-c", CLIENT, target], capture_output=True, text=True, timeout=300)
    assert client.returncode == 0, client.stderr
    assert sorted(set(client.stdout.split())) == ["Backoff.__init__"]
