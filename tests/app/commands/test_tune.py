"""`elanus tune`: its choice among measured candidates, and that its recommendation can be applied."""

from __future__ import annotations

import json
import textwrap
import time
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest

import elanus
from elanus.app import cli
from elanus.index.tuning import Goal, Point, Sample, Trial, Tuner
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric


def trial(index_type: str, memory_bytes: int, *points: tuple[float, float]) -> Trial:
    listed = tuple(Point(recall=recall, latency_ms=latency_ms) for recall, latency_ms in points)
    return Trial(index_type=index_type, params={}, memory_bytes=memory_bytes, build_s=0.0, points=listed)


TRIALS = (
    trial("fast", 1000, (0.9, 1.0), (0.98, 2.0)),
    trial("small", 100, (0.8, 2.0), (0.96, 6.0)),
    trial("exact", 800, (1.0, 50.0)),
)


@pytest.mark.parametrize(
    ("goal", "expected"),
    [
        (Goal(recall=0.94), ("fast", 0.94, 1.5)),
        (Goal(recall=0.99), ("exact", 1.0, 50.0)),
        (Goal(recall=0.88, memory_bytes=900), ("small", 0.88, 4.0)),
        (Goal(recall=0.88, latency_ms=5.0), ("small", 0.88, 4.0)),
        (Goal(recall=0.96, latency_ms=5.0), ("fast", 0.96, 1.75)),
        (Goal(recall=None, latency_ms=10.0), ("fast", 0.98, 2.0)),
        (Goal(recall=0.99, latency_ms=10.0), None),
    ],
)
def test_the_choice_keeps_the_limits_and_is_best_in_the_rest(goal: Goal, expected: tuple[object, ...] | None) -> None:
    best = goal.best(TRIALS)
    assert (best and (best[0].index_type, best[1].recall, pytest.approx(best[1].latency_ms))) == expected


@pytest.mark.extended
def test_rabitq_is_chosen_when_ten_million_vectors_get_a_tenth_of_their_size() -> None:
    rng, field = np.random.default_rng(0), FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": "768"})
    vectors = (rng.standard_normal((2020, 8)) @ rng.standard_normal((8, 768))).astype(np.float32)
    tuner = Tuner(Sample(field, Metric.COSINE, vectors[20:], vectors[:20], 10**7, 10), time.process_time, 1)
    best = Goal(recall=0.95, memory_bytes=3 * 10**9).best([tuner.trial(one) for one in ("IVF_SQ8", "IVF_RABITQ")])
    assert best is not None and best[0].index_type == "IVF_RABITQ"
    assert best[0].params["nlist"] == 1024  # for a segment, not for all rows
    assert 768 / 8 < best[0].memory_bytes / 10**7 < 300


@pytest.mark.extended
def test_the_recommendation_can_be_applied(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rng = np.random.default_rng(0)
    vectors = (rng.standard_normal((4100, 8)) @ rng.standard_normal((8, 32))).astype(np.float32)
    np.save(tmp_path / "queries.npy", vectors[4000:])
    client = elanus.connect(tmp_path / "db")
    client.create_collection("c", 32, metric_type="L2")
    tune = ["tune", "c", "--from", str(tmp_path / "db"), "--sample", "1500"]

    def refusal(*flags: str) -> str:
        with pytest.raises(SystemExit):
            cli.main([*tune, *flags])
        return capsys.readouterr().err

    assert "too few to tune" in refusal()
    client.insert("c", [{"id": number, "vector": vector} for number, vector in enumerate(vectors[:4000])])
    assert "one of the float vector fields: vector" in refusal("--field", "id")
    assert "choose from HNSW" in refusal("--index", "LSH")
    assert "expected a size" in refusal("--memory", "much")
    assert "no index meets" in refusal("--index", "flat", "--memory", "1K")

    cli.main([*tune, "--json", "--queries", str(tmp_path / "queries.npy"), "--plot", str(tmp_path / "plot.svg")])
    report = json.loads(capsys.readouterr().out)
    assert (report["rows"], report["sampled"], len(report["trials"])) == (4000, pytest.approx(1500, abs=2), 7)
    assert all(one["points"][-1]["recall"] >= 0.95 for one in report["trials"])
    assert len(ElementTree.parse(tmp_path / "plot.svg").findall("{http://www.w3.org/2000/svg}polyline")) == 7

    cli.main([*tune, "--recall", "0.9", "--index", "FLAT,IVF_FLAT,IVF_SQ8", "--memory", "400K"])
    text = capsys.readouterr().out
    assert "Recommended: IVF_SQ8." in text and "from disk" in text
    exec(textwrap.dedent(text.partition("loaded again:")[2]), {"client": client})
    assert client.describe_index("c", "vector")["index_type"] == "IVF_SQ8"
    assert float(client.describe_collection("c")["properties"]["target_recall"]) >= 0.9
    assert client.search("c", vectors[:1], limit=1)[0][0]["id"] == 0
    client.close()
