"""PostgreSQL with pgvector from conda-forge, with psycopg as the client.

The settings follow both manuals' advice for a dedicated machine: enough memory for all rows and the index build, and no
JIT compilation of queries that take a millisecond.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, ClassVar

from bench.support.environment import conda_environment, conda_version, import_from, virtual_environment
from bench.support.server_process import MIB, Launch, free_ports, wrap_command
from bench.systems.client import COLLECTION, EF_CONSTRUCTION, FIELDS, Ask, K, M

PROGRAMS = ("postgresql>=17", "pgvector>=0.8")
PACKAGES = ("psycopg[binary]==3.3.9", "pgvector==0.5.1")
SETTINGS = {
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": "",
    "shared_buffers": "1GB",
    "maintenance_work_mem": "512MB",
    "jit": "off",
    # The default uses /dev/shm, which containers often limit to 64 MB.
    "dynamic_shared_memory_type": "sysv",
}


def setup() -> None:
    """Install the server and the client."""
    conda_environment("postgres", *PROGRAMS)
    virtual_environment("postgres", *PACKAGES)


def version() -> str:
    """Return the versions of the server and pgvector."""
    return f"{conda_version('postgres', 'postgresql')} with pgvector {conda_version('postgres', 'pgvector')}"


def launch(directory: Path) -> Launch:
    """Create a database unless it exists. PostgreSQL refuses to run as root, so it then runs as `nobody`."""
    programs = conda_environment("postgres", *PROGRAMS) / "bin"
    user = "nobody" if os.getuid() == 0 else None
    if user:
        closed = [str(each) for each in (*directory.parents, programs) if not each.stat().st_mode & 0o001]
        if closed:
            raise PermissionError(
                f"PostgreSQL refuses root, and {user} may not enter {closed[-1]}: run as another user"
            )
        shutil.chown(directory, user)
    data = directory / "data"
    make = (str(programs / "initdb"), "-D", str(data), "-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale")
    if not data.exists():
        subprocess.run(wrap_command(make, user), check=True, cwd=directory, stdout=subprocess.DEVNULL)
    (port,) = free_ports(1)
    settings = [word for name, value in SETTINGS.items() for word in ("-c", f"{name}={value}")]
    return Launch((str(programs / "postgres"), "-D", str(data), "-p", str(port), *settings), port, directory, user=user)


class Postgres:
    """psycopg on a local port."""

    takes_many: ClassVar[bool] = True

    def __init__(self, port: int) -> None:
        self._port = port

    def __repr__(self) -> str:
        return f"PostgreSQL on port {self._port}"

    def __enter__(self) -> Postgres:
        import_from("postgres")
        import psycopg
        from pgvector import Vector
        from pgvector.psycopg import register_vector

        self._vector = Vector
        self._connection = psycopg.connect(
            host="127.0.0.1", port=self._port, user="bench", dbname="postgres", autocommit=True
        )
        self._connection.execute("CREATE EXTENSION IF NOT EXISTS vector")
        register_vector(self._connection)
        return self

    def __exit__(self, *fault: object) -> None:
        self._connection.close()
        del self._connection, self._vector

    def answers(self) -> bool:
        """Return whether the server accepts connections and statements."""
        import_from("postgres")
        from psycopg import OperationalError

        try:
            with self:
                return True
        except OperationalError:
            return False

    def create(self, dim: int) -> None:
        """Create a table with only its primary key index."""
        self._connection.execute(
            f"CREATE TABLE {COLLECTION} (id int8 PRIMARY KEY, section text, priority text, installed_size_kb int8,"
            f" vector vector({dim}))"
        )

    def insert(self, rows: list[dict[str, Any]]) -> None:
        """Insert the rows with one COPY, PostgreSQL's bulk load."""
        statement = f"COPY {COLLECTION} (id, {', '.join(FIELDS)}, vector) FROM STDIN (FORMAT binary)"
        with self._connection.cursor() as cursor, cursor.copy(statement) as copy:
            copy.set_types(["int8", "text", "text", "int8", "vector"])
            for row in rows:
                copy.write_row((row["id"], *(row[name] for name in FIELDS), self._vector(row["vector"])))

    def make_ready(self) -> None:
        """Build the index and update the planner's statistics."""
        build = f"(m = {M}, ef_construction = {EF_CONSTRUCTION})"
        self._connection.execute(f"CREATE INDEX ON {COLLECTION} USING hnsw (vector vector_cosine_ops) WITH {build}")
        self._connection.execute(f"VACUUM ANALYZE {COLLECTION}")

    def count(self) -> int:
        return int(self._connection.execute(f"SELECT count(*) FROM {COLLECTION}").fetchone()[0])

    def shared_mib(self) -> float:
        """Return the used buffers (8 KiB each) plus all other shared memory, in MiB."""
        self._connection.execute("CREATE EXTENSION IF NOT EXISTS pg_buffercache")
        beside = (
            "pg_size_bytes(current_setting('shared_memory_size')) - pg_size_bytes(current_setting('shared_buffers'))"
        )
        found = self._connection.execute(f"SELECT buffers_used * 8192 + {beside} FROM pg_buffercache_summary()")
        return float(found.fetchone()[0] / MIB)

    def expect(self, ask: Ask) -> None:
        """Set ef, and enable iterative scans, which continue until enough rows pass the filter."""
        self._connection.execute(f"SET hnsw.ef_search = {ask.ef}")
        self._connection.execute("SET hnsw.iterative_scan = strict_order")
        requested = ", ".join(("id", *(FIELDS if ask.with_fields else ())))
        condition = f"WHERE {ask.expression}" if ask.expression else ""
        self._search = f"SELECT {requested} FROM {COLLECTION} {condition} ORDER BY vector <=> %s LIMIT {K}"
        self._cursor = self._connection.cursor(binary=True)

    def search(self, vectors: list[list[float]]) -> Any:
        """Run one statement per vector, all in one round trip."""
        if len(vectors) == 1:
            return [self._cursor.execute(self._search, (self._vector(vectors[0]),), prepare=True).fetchall()]
        self._cursor.executemany(self._search, [(self._vector(vector),) for vector in vectors], returning=True)
        found = [self._cursor.fetchall()]
        while self._cursor.nextset():
            found.append(self._cursor.fetchall())
        return found

    def keys(self, answer: Any) -> list[list[int]]:
        return [[row[0] for row in rows] for rows in answer]
