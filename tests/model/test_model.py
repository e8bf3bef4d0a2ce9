"""Real servers and clients agree with the model, with features in random combination."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elanus.base.thresholds import Thresholds
from elanus.index.scalars.default_indexes import ROWS_MIN
from tests.model import joins, operations
from tests.model.config import choose_config
from tests.model.deployment import Deployment
from tests.model.reads import check_reads
from tests.model.run import run_model
from tests.model.session import NAME, Session
from tests.model.state import State
from tests.support.releases import COMMIT_0_8, previous_release

pytest.importorskip("pymilvus", minversion="3")
pytestmark = [pytest.mark.extended, pytest.mark.apart]

CI_SEEDS = (2, 19)
"""An embedded store with unique keys, and a server with stable ones."""


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in CI_SEEDS else pytest.mark.soak) for seed in range(100)]
)
def test_the_server_agrees_with_the_model(tmp_path: Path, seed: int) -> None:
    run_model(tmp_path, seed, 40, choose_config(seed))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
def test_a_server_on_a_bucket_with_a_tiny_cache_agrees_with_the_model(tmp_path: Path, seed: int) -> None:
    run_model(tmp_path, seed, 30, replace(choose_config(seed), deployment="bucket"))


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed == 1 else pytest.mark.soak) for seed in range(20)]
)
def test_a_cluster_agrees_with_the_model(tmp_path: Path, seed: int) -> None:
    run_model(tmp_path, seed, 30, replace(choose_config(seed), deployment="cluster"))


@pytest.mark.soak
@pytest.mark.parametrize("is_enabled", ["true", "false"])
def test_segments_with_and_without_default_indexes_agree_with_the_model(tmp_path: Path, is_enabled: str) -> None:
    config = choose_config(0)
    properties = config.properties | {"default_indexes.enabled": is_enabled}
    large = replace(config, row_count=2 * ROWS_MIN, shard_count=1, has_partition_key=False, settings={})
    run_model(tmp_path, 0, 40, replace(large, properties=properties))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 10))])
@pytest.mark.parametrize("page_cache_bytes", [0, pytest.param(1 << 60, marks=pytest.mark.soak)])
def test_graphs_in_memory_and_beyond_agree_with_the_model(tmp_path: Path, seed: int, page_cache_bytes: int) -> None:
    thresholds = Thresholds(
        resident_vector_bytes_max=page_cache_bytes, whole_file_bytes_max=0, eager_column_bytes_max=0
    )
    config = replace(choose_config(seed), index_type="AUTOINDEX", thresholds=thresholds, settings={})
    run_model(tmp_path, seed, 25, replace(config, row_count=5000, shard_count=1, has_partition_key=False))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))])
def test_interim_graphs_agree_with_the_model(tmp_path: Path, seed: int) -> None:
    thresholds = Thresholds(linked_rows_min=16, interim_walk_cost_factor=0.0)
    config = replace(choose_config(seed), index_type="AUTOINDEX", thresholds=thresholds, settings={}, row_count=200)
    run_model(tmp_path, seed, 20, config)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(20))
def test_joins_agree_with_the_model(tmp_path: Path, seed: int) -> None:
    run_model(tmp_path, seed, 21, joins.with_joins(choose_config(seed)))


def test_a_release_without_joins_reads_a_joined_store_and_erases_from_it(tmp_path: Path) -> None:
    config = joins.with_joins(replace(choose_config(0), keys="unique"))
    deployment = Deployment(tmp_path, config)
    session = Session(0, config, deployment)

    def find_largest_segment() -> Any:
        return max(session.client.list_persistent_segments(NAME), key=lambda segment: segment.num_rows)

    try:
        current, deployment.release = deployment.release, previous_release(tmp_path / "release", commit=COMMIT_0_8)
        deployment.start()
        session.create_collection()  # A new one would have a later format.
        deployment.stop()
        deployment.release, older = current, deployment.release
        deployment.start()
        assert joins.join(session, joins.TOLERATED) == "completed"
        check_reads(session)
        operations.restore(session)
        joined = find_largest_segment()
        assert joined.num_rows > 3 * joins.FULL_ROWS
        deployment.stop()
        deployment.release = older
        deployment.start()
        check_reads(session)
        erased = session.state.rows[:1]
        session.client.delete(NAME, [erased[0]["id"]], **session.acting_as())
        session.state = session.state.delete(erased)
        operations.erase(session)
        check_reads(session)
        assert 3 * joins.FULL_ROWS < find_largest_segment().num_rows < joined.num_rows
    finally:
        deployment.close()


def test_a_function_of_several_fields_agrees_with_the_joined_text(tmp_path: Path) -> None:
    run_model(tmp_path, 0, 3, replace(choose_config(0), has_function=True, row_count=200))


def test_a_difference_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(State, "delete", lambda state, *_: state)
    with pytest.raises(AssertionError):
        run_model(tmp_path, 0, 40, choose_config(0))
