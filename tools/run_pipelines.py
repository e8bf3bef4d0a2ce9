"""Run the programs of docs/guides/pipelines.md in the current directory, for `check_environments.py pipelines`.

One task of each engine is killed after it has embedded some rows. Every row must still be in the collection once.
Then each engine writes the table of `engine_tables.py`, which must arrive alike by all three ways in.

Ray asks cloud metadata addresses at its start, even with its statistics off. So this runs only in a network namespace
that has nothing but loopback, after `run_pipelines.py fetch-model` has downloaded the model outside of it.
"""

from __future__ import annotations

import fcntl
import os
import re
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import engine_tables
import pyarrow as pa
import pyarrow.parquet as pq
from pymilvus import DataType

import elanus

GUIDE = Path(__file__).resolve().parents[1] / "docs/guides/pipelines.md"
ROW_COUNT, FILE_COUNT = 3000, 4
KILL_ONCE = """
_embed, _calls = embed, []


def embed(texts):
    _calls.append(len(texts))
    if len(_calls) == 2 and not os.path.exists(os.environ["KILL_MARKER"]):
        open(os.environ["KILL_MARKER"], "w").close()
        os.kill(os.getpid(), 9)
    return _embed(texts)
"""
LOCAL_ENGINES = {
    "RAY_ADDRESS": "local",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_DATA_DISABLE_PROGRESS_BARS": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "SPARK_LOCAL_HOSTNAME": "localhost",
    "no_proxy": "*",
    "SPARK_LOCAL_IP": "127.0.0.1",
    "PYSPARK_PYTHON": sys.executable,
    "PYSPARK_SUBMIT_ARGS": "--master local[2,4] --conf spark.ui.enabled=false "
    "--conf spark.sql.execution.arrow.maxRecordsPerBatch=256 pyspark-shell",
}
SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1
INTERFACE_REQUEST = struct.Struct("16sH22x")
"""Linux's `ifreq`: an interface's name and flags."""


def start_loopback() -> None:
    """Bring loopback up in a new network namespace. Exits if this is none, since some interface is up already."""
    with socket.socket() as control:
        for _, name in socket.if_nameindex():
            reply = fcntl.ioctl(control, SIOCGIFFLAGS, INTERFACE_REQUEST.pack(name.encode(), 0))
            if INTERFACE_REQUEST.unpack(reply)[1] & IFF_UP:
                raise SystemExit(f"the interface {name} is up: run `tools/check_environments.py pipelines` instead")
        fcntl.ioctl(control, SIOCSIFFLAGS, INTERFACE_REQUEST.pack(b"lo", IFF_UP))


def fetch_model() -> None:
    variables = {"SERVER_URL": "", "LAKE": "", "HF_HUB_OFFLINE": "0"}
    command = [sys.executable, "-c", "import pipeline; pipeline.load_model()"]
    subprocess.run(command, env=os.environ | LOCAL_ENGINES | variables, check=True)


@contextmanager
def serve(lake: Path) -> Iterator[str]:
    flags = [
        "--data=store",
        "--port=0",
        "--processes=1",
        "--metrics-port=-1",
        f"--set=storage.import_sources={lake}",
    ]
    with subprocess.Popen(
        [sys.executable, "-m", "elanus", "serve", *flags], stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            assert server.stdout is not None
            yield "http://" + re.findall(r" on ([\d.:]+)", server.stdout.readline())[0]
        finally:
            server.terminate()


def write_texts(directory: Path) -> None:
    directory.mkdir(parents=True)
    for number in range(FILE_COUNT):
        keys = range(number, ROW_COUNT, FILE_COUNT)
        pq.write_table(pa.table({"id": keys, "text": [f"text {key}" for key in keys]}), directory / f"{number}.parquet")


def main() -> None:
    home = Path.cwd()
    for name, code in re.findall(r'```python title="(.+)"\n((?s:.+?))```', GUIDE.read_text()):
        (home / name).write_text(code + KILL_ONCE if name == "pipeline.py" else code)
    os.environ["FASTEMBED_CACHE_PATH"] = str(home / "models")
    if sys.argv[1:] == ["fetch-model"]:
        fetch_model()
        return
    start_loopback()
    os.environ.update(LOCAL_ENGINES)
    write_texts(home / "lake/texts")
    engine_tables.write_with_spark(home / "lake")
    with serve(home / "lake") as url:
        client = elanus.connect(url)
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("text", DataType.VARCHAR, max_length=100)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=384)
        client.create_collection("docs", schema=schema, index_params=client.prepare_index_params("vector"))
        for program in ("with_ray.py", "with_spark.py"):
            marker = home / f"{program}.killed"
            variables = {
                "SERVER_URL": url,
                "LAKE": str(home / "lake"),
                "KILL_MARKER": str(marker),
                "PYTHONPATH": str(home),
            }
            environment = os.environ | variables
            output = subprocess.run(
                [sys.executable, program], env=environment, stdout=subprocess.PIPE, text=True, check=True
            )
            assert marker.exists(), "no task was killed"
            assert str(ROW_COUNT) in output.stdout.splitlines(), output.stdout
            (totals,) = client.query("docs", output_fields=["count(*)"], consistency_level="Strong")
            assert totals["count(*)"] == ROW_COUNT
            assert elanus.read(client, "docs", columns=["id"]).read_all()["id"].to_pylist() == list(range(ROW_COUNT))
            print(f"ok {program}")
        engine_tables.check_engines(url, home / "lake")


if __name__ == "__main__":
    main()
