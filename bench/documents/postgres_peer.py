"""PostgreSQL with pgvector, through psycopg. It has neither BM25 nor MAX_SIM."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from bench.documents.calls import Call, Condition
from bench.documents.corpus import SPARSE_DIMENSIONS, Corpus, Row
from bench.support.environment import import_from
from bench.support.server_process import Server
from bench.systems.servers import POSTGRES

COLUMNS: Final = {
    **dict.fromkeys(("id", "text", "tenant", "document", "source", "lang"), "text"),
    **dict.fromkeys(("created", "page"), "int8"),
    "metadata": "jsonb",
    "groups": "text[]",
    "vector": "vector",
}
JSON_PATHS: Final = {
    **{f"metadata.{key}": f"(metadata ->> '{key}')" for key in ("user_id", "document_id", "doc_id")},
    "metadata.file.modified": "((metadata -> 'file' ->> 'modified')::int8)",
    "metadata.tags": "(metadata -> 'tags')",
}
_GRAPH: Final = "WITH (m = 16, ef_construction = 100)"
_WORDS: Final = "to_tsvector('simple', regexp_replace(text, '[^[:alnum:]]+', ' ', 'g'))"
"""The tokens of the standard analyzer. PostgreSQL's parser would keep paths and versions whole."""


def _format_condition(condition: Condition) -> tuple[str, Any]:
    """Return SQL with one parameter, and its value."""
    path, operator, value = condition
    if operator in ("text_match", "phrase_match"):
        return "words @@ to_tsquery('simple', %s)", (" | " if operator == "text_match" else " <-> ").join(value.split())
    overlaps = "?| %s::text[]" if path in JSON_PATHS else "&& %s::text[]"
    tests = {"==": "= %s", "in": "= ANY(%s)", "not in": "<> ALL(%s)", "any": overlaps}
    return f"{JSON_PATHS.get(path, path)} {tests.get(operator, f'{operator} %s')}", value


class PostgresPeer:
    """HNSW with iterative scans, and an index on every filtered column and JSON path. Dynamic keys are columns."""

    system = POSTGRES

    def __init__(self, process: Server | None, port: int) -> None:
        import_from("postgres")
        import psycopg
        from pgvector import SparseVector, Vector
        from pgvector.psycopg import register_vector

        self._dense, self._sparse = Vector, SparseVector
        self._connection = psycopg.connect(
            host="127.0.0.1", port=port, user="bench", dbname="postgres", autocommit=True
        )
        self._connection.execute("CREATE EXTENSION IF NOT EXISTS vector")
        register_vector(self._connection)

    def can_express(self, call: Call) -> bool:
        return call.kind not in ("bm25", "colbert")

    def fill(self, corpus: Corpus) -> None:
        execute, cursor = self._connection.execute, self._connection.cursor()
        execute(f"CREATE TABLE splade (id int8, sparse sparsevec({SPARSE_DIMENSIONS}))")
        for batch in corpus.build_sparse_batches():
            rows = [(key, self._sparse(vector, SPARSE_DIMENSIONS)) for key, vector in batch]
            cursor.executemany("INSERT INTO splade VALUES (%s, %s)", rows)
        execute(f"CREATE INDEX ON splade USING hnsw (sparse sparsevec_ip_ops) {_GRAPH}")
        self.fill_chunks(corpus)

    def fill_chunks(self, corpus: Corpus) -> None:
        execute = self._connection.execute
        types = COLUMNS | {"vector": f"vector({corpus.vectors.shape[1]})"}
        columns = ", ".join(f"{name} {kind}" for name, kind in types.items())
        columns += f", words tsvector GENERATED ALWAYS AS ({_WORDS}) STORED"
        execute(f"CREATE TABLE chunks ({columns}) WITH (toast_tuple_target = 8160)")
        self._insert(row for batch in corpus.build_batches() for row in batch)
        execute(f"CREATE INDEX ON chunks USING hnsw (vector vector_cosine_ops) {_GRAPH}")
        for path in ("id", "tenant", "document", "source", "created", "groups", "words", *JSON_PATHS):
            method = "gin" if path in ("groups", "words", "metadata.tags") else "btree"
            execute(f"CREATE INDEX ON chunks USING {method} ({JSON_PATHS.get(path, path)})")
        execute("VACUUM ANALYZE")
        execute("CHECKPOINT")
        execute("SET hnsw.iterative_scan = strict_order")
        execute("SET random_page_cost = 1.1")  # All pages are in memory.

    def _insert(self, rows: Iterable[Row]) -> None:
        with self._connection.cursor().copy(f"COPY chunks ({', '.join(COLUMNS)}) FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(list(COLUMNS.values()))
            for row in rows:
                copy.write_row([self._dense(row[name]) if name == "vector" else row[name] for name in COLUMNS])

    def replace_document(self, old_keys: Sequence[str], rows: Sequence[Row]) -> None:
        with self._connection.transaction():
            self._connection.execute("DELETE FROM chunks WHERE id = ANY(%s)", (list(old_keys),))
            self._insert(rows)

    def upsert(self, row: Row) -> None:
        self.replace_document([row["id"]], [row])

    def count_chunks(self) -> int:
        return int(self._fetch("SELECT count(*) FROM chunks")[0][0])

    def set_width(self, width: int) -> None:
        self._connection.execute(f"SET hnsw.ef_search = {width}")

    def _fetch(self, statement: str, *values: Any) -> Any:
        return self._connection.execute(statement, values, binary=True).fetchall()

    def run(self, call: Call) -> Iterable[str]:
        conditions = list(map(_format_condition, call.where))
        source = "FROM chunks WHERE " + (" AND ".join(test for test, _ in conditions) or "true")
        values = [value for _, value in conditions]
        outputs = ", ".join(COLUMNS if call.fields == ["*"] else ["id", *call.fields])
        match call.kind:
            case "search" | "search iterator":
                nearest = f"SELECT {outputs}, vector <=> %s AS distance {source} ORDER BY distance LIMIT {call.limit}"
                if radius := call.options.get("search_params", {}).get("params", {}).get("radius"):
                    nearest = f"SELECT * FROM ({nearest}) nearest WHERE distance < %s"
                    values.append(1 - radius)
                for batch in range(1 if call.kind == "search" else 3):
                    hits = self._fetch(f"{nearest} OFFSET {batch * call.limit}", self._dense(call.vector), *values)
                return [hit[0] for hit in hits]
            case "splade":
                query = self._sparse(call.vector, SPARSE_DIMENSIONS)
                self._fetch(f"SELECT id FROM splade ORDER BY sparse <#> %s LIMIT {call.limit}", query)
            case "query iterator":
                last_key = ""
                for _ in range(3):
                    rows = self._fetch(
                        f"SELECT {outputs} {source} AND id > %s ORDER BY id LIMIT {call.limit}", *values, last_key
                    )
                    if not rows:
                        break
                    last_key = rows[-1][0]
            case "get" | "query":
                self._fetch(f"SELECT {outputs} {source} LIMIT {call.limit or 'ALL'}", *values)
            case "count":
                self._fetch(f"SELECT count(*) {source}", *values)
            case "aggregate":
                self._fetch(f"SELECT tenant, count(*) {source} GROUP BY tenant", *values)
            case _:
                raise NotImplementedError(call.kind)
        return ()

    def close(self) -> None:
        self._connection.close()
