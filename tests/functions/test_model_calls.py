"""Provider calls against a fake OpenAI server: requests, retries and error messages."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import time
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import ElanusError, OverloadedError
from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.system import SystemClock
from elanus.functions.providers.batches import LIMIT_LIFETIME_S, plan_batches
from elanus.functions.providers.http import Post, ProviderHttpClient
from elanus.functions.providers.models import PROBE_TEXT, Models
from elanus.functions.providers.query_cache import QueryEmbeddingCache
from elanus.functions.providers.retries import seconds_until
from elanus.model.errors import REFUSED_ROW_TEXT, FunctionUnavailableError, ProviderRefusedError, RequestError
from tests.functions.model_worlds import VECTOR, with_models
from tests.support.model_servers import KEY, OPENAI, Fault, ModelServer, direction, serving


@pytest.fixture
def server() -> Iterator[ModelServer]:
    with serving(OPENAI, wants_key=True) as server:
        yield server


def embedded(server: ModelServer, texts: list[str], *, allowed: bool = True, **limits: Any) -> tuple[np.ndarray, float]:
    """Return the texts' embeddings and the seconds slept."""

    async def work(models: Models) -> np.ndarray:
        params = {"provider": "OpenAI", "model_name": "m", "url": f"{server.origin}/v1"}
        return await models.embedder(params, VECTOR).embed(pa.array(texts, pa.large_string()))

    return with_models(work, *([server.origin] if allowed else []), **limits)


def refused(kind: type[ElanusError], text: str, server: ModelServer, **limits: Any) -> None:
    with pytest.raises(kind, match=text) as caught:
        embedded(server, ["a"], **limits)
    assert KEY not in str(caught.value)


def test_texts_are_batched_and_deduplicated(server: ModelServer) -> None:
    words = [f"word {number}" for number in range(300)]
    texts = [words[number * 7 % 300] for number in range(900)]
    vectors, slept_s = embedded(server, texts)
    np.testing.assert_allclose(vectors, [direction(text) for text in texts], atol=1e-6)
    assert slept_s == 0
    assert sorted(len(call.body["input"]) for call in server.calls) == [44, 128, 128]
    assert {call.path for call in server.calls} == {"/v1/embeddings"}


def test_empty_input_makes_no_call(server: ModelServer) -> None:
    assert embedded(server, [])[0].shape == (0, 16)
    assert not server.calls


def test_only_allowlisted_addresses_are_called(server: ModelServer) -> None:
    refused(RequestError, "may not be called: the setting models.addresses .* does not list", server, allowed=False)
    assert not server.calls


@pytest.mark.parametrize(
    "fault",
    [
        Fault(500, "oops"),
        Fault(503, "", {"Retry-After": "7"}),
        Fault(429, "", {"Retry-After": "7"}),
        Fault(cuts=True),
    ],
)
def test_transient_errors_are_retried(server: ModelServer, fault: Fault) -> None:
    server.faults += [fault, fault]
    vectors, slept_s = embedded(server, ["a", "b"])
    np.testing.assert_allclose(vectors, [direction("a"), direction("b")], atol=1e-6)
    assert len(server.calls) == 3
    assert 0.5 < slept_s <= 1.5 or ("Retry-After" in fault.headers and 13 < slept_s <= 14)


def test_persistent_errors_are_reported_with_a_remedy(server: ModelServer) -> None:
    server.faults += [Fault(500, '{"error": {"message": "out of order"}}')] * 8  # The probe text fails too.
    refused(FunctionUnavailableError, f"openai at {server.origin}: 500 out of order", server)
    assert len(server.calls) == 8
    server.faults += [Fault(429, "too many", {"Retry-After": "31"})]
    refused(OverloadedError, "429 too many", server)
    assert len(server.calls) == 9
    server.faults += [Fault(400, json.dumps({"detail": f"no model m for {KEY}"}))] * 2
    refused(RequestError, r"400 no model m for \*\*\*", server)
    assert len(server.calls) == 11


def test_slow_response_times_out(server: ModelServer) -> None:
    server.faults += [Fault(late_s=0.2)]
    refused(FunctionUnavailableError, r"timed out after 0.1 s.* models\.timeout_s|no connection", server, within_s=0.1)


@pytest.mark.slow
def test_timeout_excludes_request_preparation(server: ModelServer) -> None:
    """Preparation may include fetching a token or importing a library."""

    def sign(url: str, body: bytes) -> dict[str, str]:
        time.sleep(0.6)
        return {"Authorization": f"Bearer {KEY}"}

    async def main() -> int:
        client = ProviderHttpClient(SystemClock(), 1)
        post = Post(f"{server.origin}/v1/embeddings", {}, {"input": ["a"], "model": "m"}, sign)
        return (await client.post(post, 0.5, len)).status

    assert asyncio.run(main()) == 200


def test_invalid_responses(server: ModelServer) -> None:
    server.dimension = 8
    refused(RequestError, r"the required embedding dim is \[16\], but .* from the model is \[8\]", server)
    for body in ("[]", "<html>", '{"data": []}', '{"data": [{"index": 0, "embedding": [1, null]}]}'):
        server.faults += [Fault(body=body)]
        refused(FunctionUnavailableError, "gives a wrong answer", server)


def test_redirects_are_not_followed(server: ModelServer) -> None:
    with serving(OPENAI) as other:
        server.faults += [Fault(307, "", {"Location": f"{other.origin}/v1/embeddings"})]
        refused(RequestError, "307", server)
        assert not other.calls


def test_rejected_or_missing_api_key(server: ModelServer) -> None:
    refused(RequestError, r"refuses the server's key \(401\)", server, environment={"MILVUS_OPENAI_API_KEY": "wrong"})
    refused(RequestError, "configure the MILVUS_OPENAI_API_KEY environment variable", server, environment={})
    embedded(server, ["a"], environment={"MILVUSAI_OPENAI_API_KEY": KEY})


def test_retry_after_parsing() -> None:
    assert seconds_until("12", 0) == 12
    assert seconds_until("-1", 0) == 0
    assert seconds_until("Thu, 01 Jan 1970 00:01:00 GMT", 20_000) == 40
    assert seconds_until("", 0) is None
    assert seconds_until("soon", 0) is None


def test_query_embeddings_are_cached(server: ModelServer) -> None:
    async def work(models: Models) -> None:
        async def search(*texts: str, **params: str) -> np.ndarray:
            provided = {"provider": "openai", "model_name": "m", "url": server.origin, **params}
            return await models.embedder(provided, VECTOR).embed_queries(pa.array(texts))

        first = await search("a", "b", "a")
        np.testing.assert_array_equal(first, [direction("a"), direction("b"), direction("a")])
        np.testing.assert_array_equal(await search("b", "c"), [direction("b"), direction("c")])
        assert [call.body["input"] for call in server.calls] == [["a", "b"], ["c"]]
        await search("a", model_name="other")
        assert len(server.calls) == 3

    with_models(work, server.origin)


def test_query_cache_evicts_least_recently_used() -> None:
    retained, vector = QueryEmbeddingCache(MemoryBudget(), 3 * 500), np.zeros(25, np.float32)
    for name in "abc":
        retained.keep(name, vector, "")
    assert retained.find("a") is not None
    retained.keep("d", vector, "")
    assert [name for name in "abcd" if retained.find(name) is not None] == ["a", "c", "d"]


def test_zero_retry_after_does_not_flood_provider(server: ModelServer) -> None:
    server.faults += [Fault(429, "busy", {"Retry-After": "0"})] * 1000
    refused(OverloadedError, "429 busy", server)
    assert 4 < len(server.calls) < 20


def test_batches_respect_both_limits() -> None:
    texts = pa.array(["x" * size for size in (0, 3, 3, 3, 30, 15, 15, 100, 1)])
    assert [(part.start, part.stop) for part in plan_batches(texts, 3, 10)] == [
        (0, 3),
        (3, 4),
        (4, 5),
        (5, 7),
        (7, 8),
        (8, 9),
    ]
    assert plan_batches(texts, 5, 0) == [slice(0, 5), slice(5, 9)]


@pytest.mark.parametrize(
    ("params", "batch", "tokens_max"),
    [
        ({"provider": "openai", "max_client_batch_size": "7"}, 7, 300_000),
        ({"provider": "voyageai", "max_client_batch_size": "9999"}, 128, 120_000),
        ({"provider": "dashscope", "model_name": "text-embedding-v4"}, 10, 0),
    ],
)
def test_limits_of_providers(params: dict[str, str], batch: int, tokens_max: int) -> None:
    async def work(models: Models) -> tuple[int, int]:
        embedder = models.embedder({"model_name": "m", **params}, VECTOR)
        return embedder.batch, embedder.tokens_max

    keys = {f"MILVUS_{params['provider'].upper()}_API_KEY": KEY}
    assert with_models(work, environment=keys)[0] == (batch, tokens_max)


@pytest.mark.parametrize("status", [400, 413, 422])
def test_a_refused_batch_is_halved(server: ModelServer, status: int) -> None:
    server.faults += [Fault(status, "too many tokens")] * 2
    vectors, _ = embedded(server, list("abcde"))
    np.testing.assert_allclose(vectors, [direction(text) for text in "abcde"], atol=1e-6)
    assert ["".join(call.body["input"]) for call in server.calls] == ["abcde", "ab", "a", "b", "cde"]


@pytest.mark.parametrize(("status", "calls"), [(400, 9), (401, 1), (404, 1)])
def test_a_refusal_with_another_cause_costs_few_calls(server: ModelServer, status: int, calls: int) -> None:
    server.faults += [Fault(status, "no such model")] * 100
    with pytest.raises(RequestError, match=r"(no such model|key \(401\))$"):  # No row is named.
        embedded(server, [str(number) for number in range(128)])
    assert len(server.calls) == calls


def test_a_retry_delay_in_the_body_is_honoured(server: ModelServer) -> None:
    details = [{"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "12.5s"}]
    server.faults += [Fault(429, json.dumps({"error": {"message": "quota", "details": details}}))]
    assert embedded(server, ["a"])[1] == pytest.approx(12.5)


def test_a_retry_does_not_send_finished_batches_again(server: ModelServer) -> None:
    async def work(models: Models) -> None:
        params = {"provider": "openai", "model_name": "m", "url": server.origin, "max_client_batch_size": "2"}
        texts = pa.array(list("abcdef"), pa.large_string())
        server.faults += [Fault(), Fault(429, "quota", {"Retry-After": "45"})]
        with pytest.raises(OverloadedError):
            await models.embedder(params, VECTOR).embed(texts)
        await models._clock.sleep(45)
        vectors = await models.embedder(params, VECTOR).embed(texts)
        np.testing.assert_allclose(vectors, [direction(text) for text in "abcdef"], atol=1e-6)
        assert ["".join(call.body["input"]) for call in server.calls] == ["ab", "cd", "cd", "ef"]
        await models.embedder(params, VECTOR).embed(texts)
        assert len(server.calls) == 7  # nothing is retained after a success

    with_models(work, server.origin, calls_max=1)


def test_no_call_outlives_a_failed_request(server: ModelServer) -> None:
    """One batch is refused while the other still waits for its answer. The retry pays only for the refused one."""

    async def work(models: Models) -> None:
        params = {"provider": "openai", "model_name": "m", "url": server.origin, "max_client_batch_size": "1"}
        texts = pa.array(["a", "b"], pa.large_string())
        server.faults += [Fault(late_s=0.3), Fault(404, "no such model")]
        with pytest.raises(RequestError, match="no such model"):
            await models.embedder(params, VECTOR).embed(texts)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        await models.embedder(params, VECTOR).embed(texts)
        assert len(server.calls) == 3

    with_models(work, server.origin)


@pytest.mark.parametrize("scheme", ["http://", ""])
def test_the_proxy_gets_its_password(server: ModelServer, monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    """The server acts as the proxy, and answers by itself."""
    monkeypatch.setenv("http_proxy", f"{scheme}ann:p%40ss@{server.origin.removeprefix('http://')}")
    monkeypatch.setenv("no_proxy", "")

    async def work(models: Models) -> None:
        params = {"provider": "openai", "model_name": "m", "url": "http://provider.invalid"}
        await models.embedder(params, VECTOR).embed(pa.array(["a"]))

    with_models(work, "http://provider.invalid")
    (call,) = server.calls
    assert call.path == "http://provider.invalid/v1/embeddings"
    assert call.headers["proxy-authorization"] == "Basic " + base64.b64encode(b"ann:p@ss").decode()


@pytest.mark.parametrize("status", [400, 500])
def test_text_that_is_always_rejected_is_named_or_skipped(status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = pa.array(
        ["twice", "twice", *(f"text {number}" for number in range(8)), "too long", "last"], pa.large_string()
    )
    with serving(OPENAI) as server:
        answer = server.answer

        def reject(path: str, headers: dict[str, str], body: Any) -> Fault:
            return Fault(status, "context length") if "too long" in body["input"] else answer(path, headers, body)

        async def work(models: Models) -> None:
            embedder = models.embedder({"provider": "openai", "model_name": "m", "url": server.origin}, VECTOR)
            assert np.flatnonzero(~(await embedder.embed_accepted(texts)).valid).tolist() == [10]
            with pytest.raises(RequestError, match=f"context length{re.escape(REFUSED_ROW_TEXT.format(10))}$"):
                await embedder.embed(texts)
            assert server.calls[-1].body["input"] == [PROBE_TEXT]
            with pytest.raises(RequestError, match=f"{re.escape(REFUSED_ROW_TEXT.format(0))}$"):
                await embedder.embed(texts[10:11])
            server.faults.extend([Fault(500)] * 5)  # An outage that ends during the probe blames no text.
            assert (await embedder.embed_accepted(texts[11:])).valid is None

        monkeypatch.setattr(server, "answer", reject)
        with_models(work, server.origin)


@pytest.mark.parametrize(
    "fault", [pytest.param(Fault(body="late", late_s=3), marks=pytest.mark.slow), Fault(429, "too many tokens")]
)
def test_batches_shrink_for_a_while_if_the_model_takes_only_small_ones(
    server: ModelServer, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, failed_sizes = server.answer, set()

    def limit(path: str, headers: dict[str, str], body: Any) -> Fault:
        if len(body["input"]) <= 3:
            return answer(path, headers, body)
        failed_sizes.add(len(body["input"]))
        return fault

    async def work(models: Models) -> None:
        async def list_failed_sizes(count: int, model: str = "m", *, are_queries: bool = False) -> set[int]:
            failed_sizes.clear()
            texts = [f"text {number}" for number in range(count)]
            embedder = models.embedder({"provider": "openai", "model_name": model, "url": server.origin}, VECTOR)
            vectors = await embedder.embed(pa.array(texts), are_queries=are_queries)
            np.testing.assert_allclose(vectors, [direction(text) for text in texts], atol=1e-6)
            return failed_sizes

        assert await list_failed_sizes(9) == {9, 4}
        assert not await list_failed_sizes(20)
        with pytest.raises((FunctionUnavailableError, OverloadedError)):
            await list_failed_sizes(4, are_queries=True)
        assert await list_failed_sizes(4, "other") == {4}
        await models._clock.sleep(LIMIT_LIFETIME_S)
        assert await list_failed_sizes(5) == {5}

    monkeypatch.setattr(server, "answer", limit)
    with_models(work, server.origin, within_s=0.5 if fault.late_s else 30)


@pytest.mark.parametrize(
    "faults", [[Fault(429, "busy")] * 8, [Fault(429, "busy", {"Retry-After": "45"})]], ids=["probe fails", "delay"]
)
def test_a_rate_limit_on_every_call_keeps_the_batch_size(server: ModelServer, faults: list[Fault]) -> None:
    async def work(models: Models) -> None:
        embedder = models.embedder({"provider": "openai", "model_name": "m", "url": server.origin}, VECTOR)
        server.faults += faults
        with pytest.raises(OverloadedError):
            await embedder.embed(pa.array(list("abcd")))
        await models._clock.sleep(45)
        await embedder.embed(pa.array(list("abcd")))
        assert len(server.calls) == len(faults) + 1

    with_models(work, server.origin)


def test_a_rate_limit_that_ends_before_the_probe_keeps_the_batch_size(server: ModelServer) -> None:
    server.faults += [Fault(429, "busy")] * 4
    embedded(server, list("abcd"))
    assert [len(call.body["input"]) for call in server.calls[4:]] == [1, 4]


def test_a_lack_of_quota_that_names_a_delay_is_waited_for(server: ModelServer) -> None:
    server.faults += [Fault(429, json.dumps({"error": {"code": "insufficient_quota"}}), {"Retry-After": "2"})]
    embedded(server, ["a", "b"])
    assert len(server.calls) == 2


def test_an_account_without_credit_is_refused_at_once(server: ModelServer) -> None:
    server.faults += [Fault(429, json.dumps({"error": {"message": "no credit", "code": "insufficient_quota"}}))]
    with pytest.raises(ProviderRefusedError, match=r"429 no credit$"):
        embedded(server, ["a", "b"])
    assert len(server.calls) == 1
