"""Opening an embedded store imports no heavy module that it does not need, and these still work afterwards."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

HELPER = """
import sys
from elanus.app.embedded_launch import DEFERRED, import_server
import_server()
print([name for name in (*DEFERRED, "pandas", "pymilvus", "grpc", "numba") if name in sys.modules])
import pyarrow as pa
from elanus.expr.operators.arrays import compare_values, pc
assert compare_values(pa.array(["a", "b"]), "<", "b").tolist() == [True, False]
assert pc.sum(pa.array([1, 2])).as_py() == 3
"""
CALLER = """
import sys
from elanus.app.embedded import _import_client
_import_client()
values = [value for name, module in sys.modules.items() if "pymilvus" in name for value in vars(module).values()]
print([value for value in values if type(value).__module__ == "elanus.base.deferred_imports"])
"""


@pytest.mark.extended
@pytest.mark.parametrize("code", [HELPER, CALLER], ids=["helper", "caller"])
def test_only_the_helper_defers_imports(code: str) -> None:
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout.strip()) == (0, "[]"), done.stderr
