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
print([name for name in ("pandas", "pyarrow", "requests") if name in sys.modules])
from pymilvus.orm import schema, types
assert types.infer_dtype_bydata(1.5) == types.DataType.DOUBLE
import pandas
assert schema.pd.DataFrame is pandas.DataFrame and schema.is_valid_insert_data(pandas.DataFrame())
"""


@pytest.mark.extended
@pytest.mark.parametrize("code", [HELPER, CALLER], ids=["helper", "caller"])
def test_heavy_modules_are_imported_on_first_use(code: str) -> None:
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout.strip()) == (0, "[]"), done.stderr
