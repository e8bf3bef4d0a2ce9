"""Libraries that answer the same calls in the benchmark's process, and so pay for no network."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar

import pyarrow as pa

from bench.documents.calls import ANALYTIC_READS, FULL_TEXT_READS, VECTOR_STORE_READS, Call, Condition, Workloads
from bench.documents.corpus import TOKEN_DIMENSIONS, Corpus, Row


class Peer:
    """A library with the corpus. It tries its `widths` of search in order, until its recall is enough."""

    module: ClassVar[str]
    workloads: ClassVar[Workloads]
    widths: ClassVar[tuple[int, ...]] = (0,)

    def __init__(self) -> None:
        self.library = import_module(self.module)
        self.width = self.widths[0]

    def read_cpu_ms(self) -> float:
        """Return the CPU time of this process."""
        return 1000 * time.process_time()

    def fill(self, corpus: Corpus, directory: Path) -> None:
        """Store and index the corpus."""
        raise NotImplementedError

    def run(self, call: Call) -> Iterable[str]:
        """Make the call, and return the keys if it is a dense search."""
        raise NotImplementedError

    def close(self) -> None:
        """Finish writing to the directory."""


class Qdrant(Peer):
    """qdrant-edge with SQ8 and rescoring, and an index on every filtered key, which also adds links to its graph."""

    module = "qdrant_edge"
    workloads = VECTOR_STORE_READS
    widths = (32, 64, 128, 256, 512, 1024, 2048, 4096)

    def fill(self, corpus: Corpus, directory: Path) -> None:
        edge = self.library
        self._shards: dict[str, Any] = {}

        def fill_shard(name: str, batches: Iterable[list[Any]], indexes: dict[str, Any], **config: Any) -> None:
            (directory / name).mkdir()
            optimizers = edge.EdgeOptimizersConfig(
                default_segment_number=1, max_segment_size=10**8, indexing_threshold=1000
            )
            shard = edge.EdgeShard.create(
                str(directory / name), edge.EdgeConfig(optimizers=optimizers, wal_enabled=False, **config)
            )
            self._shards[name] = shard
            for points in batches:
                shard.update(edge.UpdateOperation.upsert_points(points))
            for path, kind in indexes.items():
                shard.update(edge.UpdateOperation.create_field_index(path, kind))
            while shard.optimize():
                pass

        def build_point(row: Row) -> Any:
            return edge.Point(row.pop("id"), row.pop("vector"), row)

        keywords = ["tenant", "document", "groups", "source"]
        keywords += [f"metadata.{key}" for key in ("user_id", "document_id", "doc_id", "tags")]
        indexes = dict.fromkeys(keywords, edge.PayloadSchemaType.Keyword)
        indexes |= dict.fromkeys(("created", "metadata.file.modified"), edge.PayloadSchemaType.Integer)
        fill_shard(
            "chunks",
            (list(map(build_point, batch)) for batch in corpus.build_batches()),
            indexes,
            vectors=edge.EdgeVectorParams(corpus.vectors.shape[1], edge.Distance.Cosine),
            hnsw_config=edge.HnswIndexConfig(m=16, ef_construct=100, full_scan_threshold=10_000),
            quantization_config=edge.ScalarQuantizationConfig(edge.ScalarType.Int8),
        )
        batches = (
            [edge.Point(key, {"sparse": self._build_sparse(vector)}) for key, vector in batch]
            for batch in corpus.build_sparse_batches()
        )
        fill_shard("splade", batches, {}, sparse_vectors={"sparse": edge.EdgeSparseVectorParams()})
        max_sim = edge.MultiVectorConfig(edge.MultiVectorComparator.MaxSim)
        fill_shard(
            "colbert",
            ([edge.Point(*row) for row in batch] for batch in corpus.build_token_batches()),
            {},
            vectors=edge.EdgeVectorParams(TOKEN_DIMENSIONS, edge.Distance.Cosine, multivector_config=max_sim),
            hnsw_config=edge.HnswIndexConfig(m=0, ef_construct=8, full_scan_threshold=10**7),
        )

    def _build_sparse(self, vector: dict[int, float]) -> Any:
        return self.library.SparseVector(list(vector), list(vector.values()))

    def _build_filter(self, where: tuple[Condition, ...]) -> Any:
        """Translate the conditions. A lone lower bound only varies an iterator's start, and is left out."""
        edge, required, excluded = self.library, list[Any](), list[Any]()
        lower_bounds = {path: value for path, operator, value in where if operator == ">="}
        for path, operator, value in where:
            if path == "id" and operator in ("in", "not in"):
                (required if operator == "in" else excluded).append(edge.HasIdCondition(set(value)))
            elif operator == "<":
                required.append(edge.FieldCondition(path, range=edge.RangeFloat(gte=lower_bounds[path], lt=value)))
            elif operator != ">=":
                matcher = edge.MatchValue if operator == "==" else edge.MatchAny
                required.append(edge.FieldCondition(path, match=matcher(value)))
        return edge.Filter(must=required or None, must_not=excluded or None) if required or excluded else None

    def run(self, call: Call) -> Iterable[str]:
        edge, shard, condition = self.library, self._shards["chunks"], self._build_filter(call.where)
        outputs = {"with_payload": bool(call.fields), "with_vector": call.fields == ["*"]}
        batches = range(3 if call.kind.endswith("iterator") else 1)
        match call.kind:
            case "search" | "search iterator":
                radius = call.options.get("search_params", {}).get("params", {}).get("radius")
                rescoring = edge.QuantizationSearchParams(rescore=True, oversampling=1.5)
                params = edge.SearchParams(hnsw_ef=max(self.width, call.limit), quantization=rescoring)
                query, limit = edge.Query.Nearest(call.vector), call.limit
                for batch in batches:
                    hits = shard.search(
                        edge.SearchRequest(
                            query, limit, batch * limit, condition, params, score_threshold=radius, **outputs
                        )
                    )
                return (str(hit.id) for hit in hits)
            case "splade" | "colbert":
                query = (self._build_sparse(call.vector), "sparse") if call.kind == "splade" else (call.vector,)
                hits = self._shards[call.kind].search(edge.SearchRequest(edge.Query.Nearest(*query), call.limit))
                return (str(hit.id) for hit in hits)
            case "get":
                shard.retrieve(call.where[0][2], **outputs)
            case "query" | "query iterator":
                offset = None
                for _ in batches:
                    _, offset = shard.scroll(edge.ScrollRequest(offset, call.limit or 100, condition, **outputs))
                    if offset is None:
                        break
            case "count":
                shard.count(edge.CountRequest(True, condition))
            case _:
                raise NotImplementedError(call.kind)
        return ()

    def close(self) -> None:
        for shard in self._shards.values():
            shard.close()


class Tantivy(Peer):
    """tantivy, which returns the stored text and metadata of its hits."""

    module = "tantivy"
    workloads = FULL_TEXT_READS

    def fill(self, corpus: Corpus, directory: Path) -> None:
        builder = self.library.SchemaBuilder()
        builder.add_text_field("text", stored=True).add_text_field("tenant", tokenizer_name="raw")
        self._schema = builder.add_bytes_field("metadata", stored=True, indexed=False).build()
        index = self.library.Index(self._schema, str(directory))
        writer = index.writer(800_000_000, 1)
        for batch in corpus.build_batches():
            for row in batch:
                document = self.library.Document(text=row["text"], tenant=row["tenant"])
                document.add_bytes("metadata", json.dumps(row["metadata"]).encode())
                writer.add_document(document)
        writer.commit()
        writer.wait_merging_threads()
        index.reload()
        self._searcher = index.searcher()

    def _match_any(self, text: str) -> Any:
        terms = [self.library.Query.term_query(self._schema, "text", word, "freq") for word in text.split()]
        return self.library.Query.boolean_query([(self.library.Occur.Should, term) for term in terms])

    def run(self, call: Call) -> Iterable[str]:
        queries, occur = self.library.Query, self.library.Occur
        if call.kind == "count":
            ((_, operator, text),) = call.where
            is_phrase = operator == "phrase_match"
            query = queries.phrase_query(self._schema, "text", text.split()) if is_phrase else self._match_any(text)
            self._searcher.search(queries.const_score_query(query, 1.0), 1, count=True)
            return ()
        query = self._match_any(call.text)
        for field, _, value in call.where:
            term = queries.term_query(self._schema, field, value)
            query = queries.boolean_query([(occur.Must, term), (occur.Must, query)])
        for _, address in self._searcher.search(query, call.limit, count=False).hits:
            self._searcher.doc(address)
        return ()


class DuckDb(Peer):
    """DuckDB in memory, on one thread."""

    module = "duckdb"
    workloads = ANALYTIC_READS

    def fill(self, corpus: Corpus, directory: Path) -> None:
        schema = pa.schema({"text": pa.string(), "tenant": pa.string(), "created": pa.int64()})
        table = pa.concat_tables(pa.Table.from_pylist(batch, schema) for batch in corpus.build_batches())
        self._database = self.library.connect(config={"threads": 1, "autoinstall_known_extensions": False})
        self._database.from_arrow(table).create("chunks")

    def run(self, call: Call) -> Iterable[str]:
        where = " and ".join(f"{field} {operator} {value!r}" for field, operator, value in call.where)
        columns = "tenant, count(*)" if call.kind == "aggregate" else "count(*)"
        self._database.execute(f"select {columns} from chunks where {where} group by all").fetchall()
        return ()
