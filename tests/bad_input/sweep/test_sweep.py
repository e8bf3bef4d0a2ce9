"""No request ends a server with a budget of 1 GiB, holds another user up, or keeps it busy after its timeout."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from elanus.base.limits import REQUEST_BYTES_MAX
from elanus.wire.proto.messages import messages
from tests.bad_input.sweep.cases import CASES, Case
from tests.bad_input.sweep.encoding import Request
from tests.bad_input.sweep.server import MEMORY_MIB_MAX, RUNS_ON_CPU_S_MAX, SweptServer

pytestmark = [
    pytest.mark.extended,
    pytest.mark.soak,
    pytest.mark.alone,
    pytest.mark.skipif(sys.platform != "linux", reason="reads a process's anonymous memory"),
]

SIZES_BYTES = (30_000, 400_000, 3_500_000, 15_000_000, 63_000_000)
WAIT_CPU_S_MAX = 0.25
KNOWN_WAIT_CPU_S_MAX = 2.0
"""A longer wait fails even in `LONG_WAITS`."""
LONG_WAITS = {
    **dict.fromkeys(
        (
            *("filter_like_plain-rest", "filter_like_wildcards-grpc", "filter_regex_plain-grpc", "filter_name-rest"),
            *("filter_hexadecimal-rest", "filter_string-grpc", "filter_matched_terms-grpc", "filter_phrase-rest"),
        ),
        "one token of 63 MB passes several library calls in a row, each of which holds the GIL for 0.1 s or more",
    ),
    **dict.fromkeys(
        ("filter_polygon-grpc", "parameters-grpc", "weights-grpc", "analyzer_options-grpc", "described_names-grpc"),
        "tens of thousands of items or more take 0.3 to 0.4 s on a slow core",
    ),
    **dict.fromkeys(
        (
            *("analyzer_synonyms-rest", "description-grpc", "password-grpc", "job_id-rest"),
            *("most_matched_terms-rest", "uneven_texts-grpc"),
        ),
        "63 MB are copied, which is slow in a virtual machine that returns free pages to its host",
    ),
    "analyzer_text-rest": "a response with the details of two million tokens is copied several times in a row",
    "collection_names-grpc": "a garbage collection traverses the list of millions of names",
}
"""The cases in which the wait is known to exceed its limit now and then."""


@pytest.fixture(scope="module")
def swept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SweptServer]:
    directory: Path = tmp_path_factory.mktemp("sweep")
    swept = SweptServer(directory / "data")
    yield swept
    swept.server.kill()


def list_counts(case: Case) -> list[int]:
    """Return the case's own counts, and those that give a request each of the sizes."""
    low, high = (len(case.make(count).encode()) for count in (1024, 2048))
    item_bytes = (high - low) / 1024
    counts = {int((size - low) / item_bytes) + 1024 for size in SIZES_BYTES}
    return sorted({*case.counts, *(count for count in counts if count > 0)})


def time_parsing(request: Request, data: bytes) -> float:
    """Return the CPU time of the library's parsing of the request, which nothing can divide."""
    parse = messages().methods[request.route].request.FromString if request.is_grpc else msgspec.json.decode
    began_s = time.thread_time()
    parsed = parse(data)
    messages().PlaceholderGroup.FromString(getattr(parsed, "placeholder_group", b""))
    return time.thread_time() - began_s


@pytest.mark.parametrize("name", CASES)
def test_a_request_takes_the_server_from_nobody(swept: SweptServer, name: str) -> None:
    case, faults, long_waits = CASES[name], [], []
    for count in list_counts(case):
        request = case.make(count)
        data = request.encode()
        assert len(data) <= REQUEST_BYTES_MAX
        found = swept.measure("reader" if case.needs_privilege else "nobody", request, data)
        wait_s = found.longest_wait_s
        is_too_large = "the request needs more than" in found.outcome or found.memory_mib > MEMORY_MIB_MAX
        if wait_s > WAIT_CPU_S_MAX and not is_too_large:
            wait_s -= time_parsing(request, data)
        is_broken = "internal error" in found.outcome or "has ended" in found.outcome
        line = (
            f"{name:26} n={count:<9} {len(data) / 1e6:5.1f} MB cpu {found.cpu_s:4.1f}+{found.runs_on_s:3.1f} "
            f"wait {found.longest_wait_s:4.2f} {found.memory_mib:4} MiB {found.outcome[:110]}"
        )
        print(line)
        if is_broken or found.runs_on_s >= RUNS_ON_CPU_S_MAX or wait_s > KNOWN_WAIT_CPU_S_MAX:
            faults.append(line)
        if wait_s > WAIT_CPU_S_MAX:
            long_waits.append(line)
    assert not faults, "\n".join(faults)
    if long_waits and name in LONG_WAITS:
        pytest.xfail(LONG_WAITS[name])
    assert not long_waits, "\n".join(long_waits)
