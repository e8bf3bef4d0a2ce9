"""The index types to measure, each with its search parameters and the same index in bare faiss."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from bench.support.workload import K
from elanus.index.scan.faiss_kernels import library

faiss: Any = library()
EFS = [{"ef": ef} for ef in (10, 24, 48, 96, 192)]
NPROBES = [{"nprobe": nprobe} for nprobe in (2, 4, 8, 16, 32, 48, 64)]
GRAPH = {"M": 16, "efConstruction": 120}
LISTS = {"nlist": 256}


@dataclass(frozen=True)
class Entry:
    """An index to measure: its definition, the search parameters to try, and the faiss equivalent."""

    name: str
    params: Mapping[str, Any]
    efforts: list[dict[str, Any]]
    bare: Callable[[int], Any] | None = None
    bare_params: Callable[[dict[str, Any]], Any] = lambda effort: None

    @property
    def title(self) -> str:
        """The name in tables."""
        return "HNSW, binary vectors" if self.name == "BIN_HNSW" else self.name

    @property
    def index_type(self) -> str:
        """The index type. HNSW has two entries, for float and binary vectors."""
        return "HNSW" if self.name == "BIN_HNSW" else self.name


def _hnsw_params(effort: dict[str, Any]) -> Any:
    return faiss.SearchParametersHNSW(efSearch=effort["ef"])


def _ivf_params(effort: dict[str, Any]) -> Any:
    return faiss.SearchParametersIVF(nprobe=effort["nprobe"])


def _refined(inner: Callable[[dict[str, Any]], Any]) -> Callable[[dict[str, Any]], Any]:
    def make(effort: dict[str, Any]) -> Any:
        factor = float(effort.get("refine_k", effort.get("reorder_k", K) / K))
        return faiss.IndexRefineSearchParameters(k_factor=factor, base_index_params=inner(effort))

    return make


def _rabitq_params(effort: dict[str, Any]) -> Any:
    inner = faiss.IVFRaBitQSearchParameters(nprobe=effort["nprobe"], qb=0)
    return faiss.SearchParametersPreTransform(index_params=inner)


def _with(efforts: list[dict[str, Any]], **more: Any) -> list[dict[str, Any]]:
    return [effort | more for effort in efforts]


def _graph(index: Any) -> Any:
    index.hnsw.efConstruction = GRAPH["efConstruction"]
    return index


def _rabitq(d: int) -> Any:
    bits = faiss.IndexIVFRaBitQFastScan(
        faiss.IndexFlatIP(d), d, LISTS["nlist"], faiss.METRIC_INNER_PRODUCT, 32, True, 1
    )
    return faiss.IndexRefineFlat(faiss.IndexPreTransform(faiss.RandomRotationMatrix(d, d), bits))


def list_entries() -> Iterator[Entry]:
    """Yield every index to measure."""
    ip, quantizer = faiss.METRIC_INNER_PRODUCT, faiss.IndexFlatIP
    eight, nlist, m = faiss.ScalarQuantizer.QT_8bit, LISTS["nlist"], 48
    refined = {"refine": "true", "refine_type": "FP32"}
    yield Entry("FLAT", {}, [{}], faiss.IndexFlatIP)
    yield Entry("HNSW", GRAPH, EFS, lambda d: _graph(faiss.IndexHNSWFlat(d, 16, ip)), _hnsw_params)
    yield Entry(
        "HNSW_SQ",
        GRAPH | refined | {"sq_type": "SQ8"},
        _with(EFS, refine_k=2.0),
        lambda d: faiss.IndexRefineFlat(_graph(faiss.IndexHNSWSQ(d, eight, 16, ip))),
        _refined(_hnsw_params),
    )
    yield Entry(
        "HNSW_PQ",
        GRAPH | refined | {"m": m},
        _with(EFS, refine_k=4.0),
        lambda d: faiss.IndexRefineFlat(_graph(faiss.IndexHNSWPQ(d, m, 16, 8, ip))),
        _refined(_hnsw_params),
    )
    yield Entry("HNSW_PRQ", GRAPH | refined | {"m": 24, "nrq": 2}, _with(EFS, refine_k=4.0))
    yield Entry("IVF_FLAT", LISTS, NPROBES, lambda d: faiss.IndexIVFFlat(quantizer(d), d, nlist, ip), _ivf_params)
    yield Entry(
        "IVF_SQ8",
        LISTS,
        NPROBES,
        lambda d: faiss.IndexIVFScalarQuantizer(quantizer(d), d, nlist, eight, ip, False),
        _ivf_params,
    )
    yield Entry(
        "IVF_PQ", LISTS | {"m": m}, NPROBES, lambda d: faiss.IndexIVFPQ(quantizer(d), d, nlist, m, 8, ip), _ivf_params
    )
    yield Entry("IVF_RABITQ", LISTS | refined, _with(NPROBES, refine_k=10.0), _rabitq, _refined(_rabitq_params))
    yield Entry(
        "SCANN",
        LISTS,
        _with(NPROBES, reorder_k=100),
        lambda d: faiss.IndexRefineFlat(faiss.IndexIVFPQFastScan(quantizer(d), d, nlist, d // 2, 4, ip)),
        _refined(_ivf_params),
    )
    yield Entry("DISKANN", {}, [{"search_list": width} for width in (10, 20, 50, 100, 200)])
    yield Entry("BIN_FLAT", {}, [{}], faiss.IndexBinaryFlat)
    yield Entry("BIN_HNSW", GRAPH, EFS, lambda d: _graph(faiss.IndexBinaryHNSW(d, 16)), _hnsw_params)
    yield Entry("BIN_IVF_FLAT", LISTS, NPROBES, lambda d: faiss.IndexBinaryIVF(faiss.IndexBinaryFlat(d), d, nlist))
