"""How `elanus search` adds the scores of its searches."""

from __future__ import annotations

from elanus.client.score_fusion import add_scores


def test_every_match_of_a_rare_word_counts() -> None:
    similar = [{"id": key, "distance": 1 - key / 100} for key in range(60)]
    matches = [{"id": 50, "distance": 3.1}, {"id": 40, "distance": 3.0}]
    assert {hit["id"] for hit in add_scores([similar, matches], "id")[:2]} == {40, 50}


def test_distances_are_scaled_from_the_nearest() -> None:
    nearest = [{"id": key, "distance": 1.0 + key} for key in range(3)]
    assert [hit["distance"] for hit in add_scores([nearest], "id")] == [1.0, 0.5, 0.0]
