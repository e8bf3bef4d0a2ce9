"""Which helper a client gets: one for all who start together, and one that has the client's variables for models."""

from __future__ import annotations

import hashlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pymilvus import MilvusException

import elanus
from elanus.app import embedded_link
from elanus.app.embedded_endpoint import BUSY, find_helper_pid, join_helper, runtime_directory
from elanus.app.model_variables import ModelVariablesWarning, digest_model_variables
from elanus.base.errors import UnavailableError
from elanus.base.process.directory_lock import DirectoryLock
from elanus.functions.providers import documented
from tests.app.test_embedded import folder as folder
from tests.app.test_embedded import helper_pid
from tests.support import model_servers
from tests.support.model_servers import KEY, Fault, ModelServer
from tests.support.servers import elanus as run_command
from tests.support.waiting import WAIT_S_MAX, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error::elanus.app.model_variables.ModelVariablesWarning")]

VARIABLE = "MILVUS_OPENAI_API_KEY"


@pytest.fixture(autouse=True)
def own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in digest_model_variables(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "600")


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModelServer]:
    with closing(ModelServer(model_servers.OPENAI, wants_key=True)) as server:
        monkeypatch.setenv("ELANUS_MODELS_ADDRESSES", server.origin)
        yield server


def embed(client: Any, provider: ModelServer) -> int:
    model = {"provider": "openai", "model_name": "mock", "url": provider.origin}
    rows = [{"id": 1, "text": "Kites hunt mice"}]
    return elanus.import_table(client, "notes", rows, embed="text", model=model).written


# --- variables for models ---
def test_a_changed_key_takes_effect_for_old_and_new_clients(
    folder: Path, provider: ModelServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "sk-wrong")
    with closing(elanus.connect(folder)) as earlier:
        with pytest.raises((MilvusException, elanus.ElanusError), match="401"):
            embed(earlier, provider)
        monkeypatch.setenv(VARIABLE, KEY)
        with closing(elanus.connect(folder, read_only=True)):
            pid = helper_pid(folder)
            assert embed(earlier, provider) == 1
        elanus.connect(folder).close()
        assert helper_pid(folder) == pid
    files = [path for path in Path(os.environ["ELANUS_RUNTIME_DIR"]).rglob("*") if path.is_file()]
    recorded = b"".join(map(Path.read_bytes, files)).decode()
    for secret in (KEY, hashlib.sha256(KEY.encode()).hexdigest(), digest_model_variables(os.environ)[VARIABLE]):
        assert secret not in recorded


def test_a_helper_stays_if_a_restart_would_take_something_away(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def assert_warned(reason: str) -> None:
        with pytest.warns(ModelVariablesWarning, match=f"{VARIABLE}.*{reason}.*elanus stop") as caught:
            elanus.connect(folder).close()
        assert KEY not in str(caught[0].message) and helper_pid(folder) == pid

    monkeypatch.setenv("MILVUS_COHERE_API_KEY", "another")
    elanus.connect(folder).close()
    pid = helper_pid(folder)
    with monkeypatch.context() as without:
        without.delenv("MILVUS_COHERE_API_KEY")
        without.setenv("MILVUS_URI", "an application's own")
        elanus.connect(folder).close()
        without.setenv(VARIABLE, KEY)
        assert_warned("would change MILVUS_COHERE_API_KEY")
    with monkeypatch.context() as changed:
        changed.setenv(VARIABLE, KEY)
        joined = join_helper(runtime_directory(os.path.realpath(folder)))
        assert joined is not None
        with joined[0]:
            assert_warned("another process uses it")
            said = run_command("list", "--from", str(folder)).stderr
            assert said.startswith("elanus: warning: the helper of") and "embedded_link.py" not in said
    elanus.address(folder)
    monkeypatch.setenv(VARIABLE, KEY)
    assert_warned("elanus.address")


@pytest.mark.parametrize(
    ("before", "after", "is_read_only", "reason"),
    [
        ({}, {}, True, "keeps writers out"),
        ({"ELANUS_MEMORY_LIMIT": "2G"}, {}, False, "would change ELANUS_MEMORY_LIMIT"),
        ({"ELANUS_MEMORY_LIMIT": "2G"}, {"ELANUS_MEMORY_LIMIT": "1G"}, False, "would change ELANUS_MEMORY_LIMIT"),
        ({}, {"ELANUS_EMBEDDED_LOOPBACK": "true"}, False, "would change ELANUS_EMBEDDED_LOOPBACK"),
        ({}, {"ELANUS_MODELS_KEYS_FILE": "keys.toml"}, False, "no absolute path"),
        ({}, {"ELANUS_MODELS_ADDRESSES": "no address"}, False, "a setting is invalid"),
    ],
)
def test_a_helper_is_not_replaced_by_a_worse_one(
    folder: Path, before: dict[str, str], after: dict[str, str], is_read_only: bool, reason: str
) -> None:
    with patch.dict(os.environ, before):
        elanus.connect(folder).close()
    pid = helper_pid(folder)
    with patch.dict(os.environ, after | {VARIABLE: KEY}), pytest.warns(ModelVariablesWarning, match=reason):
        elanus.connect(folder, read_only=is_read_only).close()
    assert helper_pid(folder) == pid


def test_threads_that_connect_together_replace_the_helper(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    elanus.connect(folder).close()
    pid = helper_pid(folder)
    monkeypatch.setenv(VARIABLE, KEY)
    with ThreadPoolExecutor(3) as pool:
        clients = list(pool.map(elanus.connect, [folder] * 3))
    assert helper_pid(folder) != pid
    for client in clients:
        client.close()


def test_a_running_call_is_not_interrupted(
    folder: Path, provider: ModelServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, KEY)
    with closing(elanus.connect(folder)) as client, ThreadPoolExecutor(1) as pool:
        embed(client, provider)
        pid, arrived, released, answer = helper_pid(folder), threading.Event(), threading.Event(), provider.answer

        def answer_when_released(*request: Any) -> Fault:
            arrived.set()
            released.wait(WAIT_S_MAX)
            return answer(*request)

        monkeypatch.setattr(provider, "answer", answer_when_released)
        writing = pool.submit(client.upsert, "notes", [{"id": 2, "text": "Owls fly late"}])
        assert arrived.wait(WAIT_S_MAX)
        monkeypatch.setenv("HF_TOKEN", "new")
        with pytest.warns(ModelVariablesWarning, match="a call or a job is running"):
            elanus.connect(folder).close()
        released.set()
        assert writing.result()["upsert_count"] == 1 and helper_pid(folder) == pid
        elanus.connect(folder).close()
        assert helper_pid(folder) != pid


def test_every_variable_of_a_provider_is_compared(tmp_path: Path) -> None:
    names = {name for usage in documented.EMBEDDING_USAGE.values() for name in usage.key_variables}
    names |= {name.replace("MILVUS_", "MILVUSAI_") for name in names}
    assert digest_model_variables(dict.fromkeys([*names, "MILVUS_TOKEN", "PATH"], "x")).keys() == names
    assert not digest_model_variables({VARIABLE: ""})
    environment = {"ELANUS_MODELS_KEYS_FILE": str(tmp_path / "keys.toml")}
    (tmp_path / "keys.toml").write_text("[openai]")
    before = digest_model_variables(environment)
    (tmp_path / "keys.toml").write_text("[cohere]\n")
    assert digest_model_variables(environment) != before


# --- starting together ---
def test_a_slow_helper_delays_no_client_of_another_store(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = embedded_link.link_to(tmp_path / "slow")
    arrived, released = threading.Event(), threading.Event()

    def greet_when_released() -> None:
        arrived.set()
        released.wait(WAIT_S_MAX)
        raise TimeoutError

    monkeypatch.setattr(slow, "_join_suitable_helper", greet_when_released)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(slow.ensure)
        assert arrived.wait(WAIT_S_MAX)
        elanus.connect(folder).close()
        assert not joining.done()
        released.set()
        with pytest.raises(UnavailableError, match="does not answer"):
            joining.result()


def test_a_helper_that_loses_the_race_imports_no_server(tmp_path: Path) -> None:
    code = f"{embedded_link.LAUNCH}; print('numpy' in sys.modules)"
    lock = DirectoryLock.acquire(str(tmp_path))
    done = subprocess.run([sys.executable, "-c", code, tmp_path / "store", tmp_path], capture_output=True, text=True)
    lock.release()
    assert done.stderr.endswith(f"{BUSY}\n") and done.stdout == "False\n"


def test_clients_wait_for_a_helper_that_hangs_and_name_it(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "numpy.py").write_text("import sys, time; print('importing', file=sys.stderr); time.sleep(600)")
    launches, start_helper = [], embedded_link.start_helper
    monkeypatch.setattr(embedded_link, "start_helper", lambda *given: launches.append(start_helper(*given)))
    first = embedded_link.link_to(folder)
    with monkeypatch.context() as hanging:
        hanging.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        hanging.syspath_prepend(tmp_path)
        first.begin()
    pid = wait_until(lambda: find_helper_pid(runtime_directory(os.path.realpath(folder))))
    with monkeypatch.context() as impatient:
        impatient.setattr(embedded_link, "START_S_MAX", 0.2)
        for wait in (first.ensure, lambda: elanus.connect(folder)):
            with pytest.raises(UnavailableError, match=f"did not start within 0 s; it is process {pid},"):
                wait()
    assert len(launches) == 1
    os.kill(pid, signal.SIGKILL)
    elanus.connect(folder).close()
