"""`elanus demo`: starts a server, loads real data and prints readable search results.

It works like a user's program: a separate server process on a free port, with `pymilvus` as the client. The sample
(7,000 Debian packages and 100 queries, embedded with all-MiniLM-L6-v2) ships with the package.
"""

from __future__ import annotations

import argparse
import contextlib
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import as_file, files
from typing import Any
from urllib.parse import urlencode

from elanus.app.commands.browser import open_in_browser
from elanus.app.commands.terminal import escape_controls
from elanus.base.errors import UnavailableError
from elanus.base.platform import SYSTEM
from elanus.base.platform.interpreter import module_command
from elanus.functions.encoders import model_files
from elanus.functions.encoders.encoder import load_encoder
from elanus.functions.encoders.names import DEFAULT_EMBEDDING

COLLECTION = "debian"
DIMENSION = 384
BATCH_ROWS = 500
HITS_SHOWN = 4
STOP_S_MAX = 15.0
CONNECT_S_MAX = 60.0  # generous, so that the demo also works on a busy machine
SERVES = " on "  # the server's announcement ends in ` on ADDRESS`
FIELDS = ["package", "section", "installed_size_kb", "description"]

# (one of the 100 bundled queries, a filter)
QUESTIONS = (
    ("relational database server", ""),
    ("play music from the command line", "installed_size_kb < 500"),
    ("chess game with a strong computer opponent", 'section == "games"'),
    ("fonts for Japanese text", 'package like "fonts-%" and installed_size_kb > 5000'),
    ("machine learning classifiers", 'section in ["science", "gnu-r"] and depends < 20'),
    ("educational games for children", 'array_contains(tags, "interface::x11")'),
)
BY_WORDS_TOO = "compile C programs for ARM microcontrollers"
"""Another bundled query, run as a hybrid of dense and full-text search."""


@dataclass(frozen=True)
class Tools:
    """The demo's third-party libraries, imported when it starts."""

    pymilvus: Any
    parquet: Any
    rich: Any
    console: Any


def run_demo(args: argparse.Namespace) -> None:
    """Run `elanus demo`."""
    demonstrate(" ".join(args.words), args.data, ui=args.ui, opens_browser=not args.no_browser)


def demonstrate(words: str, data: str | None, *, ui: bool, opens_browser: bool) -> None:
    """Run the demo in the directory `data`, or a temporary one. `words` is the user's own query, if any.

    With `ui`, it ends in the console, and the server runs until Ctrl-C.
    """
    with contextlib.ExitStack() as stack:
        directory = data or stack.enter_context(
            tempfile.TemporaryDirectory(prefix="elanus-demo-", ignore_cleanup_errors=True)
        )
        server, address, started_s = stack.enter_context(serving(directory))
        tools = load_tools()
        tools.console.print(f"A server answers on [bold]{address}[/] after {started_s:.2f} s.")
        client = stack.enter_context(
            contextlib.closing(tools.pymilvus.MilvusClient(f"http://{address}", timeout=CONNECT_S_MAX))
        )
        load(tools, client)
        questions = tools.parquet("queries")
        vectors = dict(zip(questions["text"].to_pylist(), matrix(questions), strict=True))
        if words:
            run_user_query(tools, client, words)
        else:
            for text, condition in QUESTIONS:
                run_query(tools, client, (text, vectors[text]), condition)
            run_hybrid_search(tools, client, (BY_WORDS_TOO, vectors[BY_WORDS_TOO]))
        print_next_steps(tools, data, bool(words))
        if ui:
            stay_in_console(tools, server, address, words, opens_browser=opens_browser)
        if server.poll() is not None:
            raise UnavailableError(f"the demo's server ended early with code {server.returncode}")


def stay_in_console(
    tools: Tools, server: subprocess.Popen[str], address: str, words: str, *, opens_browser: bool
) -> None:
    """Show a search of the demo data in the console, and wait for a stop signal or the server's end."""
    if not words:
        fetch_model_files(tools)  # The console embeds typed queries with it.
    link = f"http://{address}/ui/#/collections/default/{COLLECTION}/search?{urlencode({'q': words or BY_WORDS_TOO})}"
    with contextlib.suppress(KeyboardInterrupt):
        for number in SYSTEM.stop_signals:
            signal.signal(number, signal.default_int_handler)
        tools.console.print(f"\nThe console is at {link}\nCtrl-C ends the demo.", soft_wrap=True, markup=False)
        if opens_browser:
            open_in_browser(link)
        while server.poll() is None:
            time.sleep(0.2)  # On Windows, Ctrl-C does not interrupt `wait`.


def load_tools() -> Tools:
    """Import what only the demo needs, while the server starts."""
    import pyarrow.parquet
    import pymilvus
    import rich.console
    import rich.markup
    import rich.progress
    import rich.table

    def read(name: str) -> Any:
        with as_file(files("elanus.app").joinpath("sample", f"{name}.parquet")) as path:
            return pyarrow.parquet.read_table(path)

    return Tools(pymilvus, read, rich, rich.console.Console(highlight=False))


@contextlib.contextmanager
def serving(directory: str) -> Iterator[tuple[subprocess.Popen[str], str, float]]:
    """Run a server on `directory` and a free port. Yield the process, its address and its startup time in seconds."""
    begun = time.monotonic()
    command = module_command("elanus", "serve", "--data", directory, "--port", "0", "--metrics-port", "-1")
    command += ["--host", "127.0.0.1"]  # whatever the environment says, since it has no password
    command += ["--processes", "1"]  # few rows and one client
    server = subprocess.Popen(
        command, stdout=subprocess.PIPE, encoding="utf-8", errors="replace", **SYSTEM.own_process_group
    )
    try:
        announcement = server.stdout.readline() if server.stdout else ""
        if SERVES not in announcement:
            server.wait(STOP_S_MAX)
            raise UnavailableError(f"the demo's server did not start: {shlex.join(command)}")
        yield server, announcement.rpartition(SERVES)[2].strip(), time.monotonic() - begun
    finally:
        SYSTEM.request_stop(server)
        with contextlib.suppress(subprocess.TimeoutExpired):
            server.wait(STOP_S_MAX)
        if server.poll() is None:
            server.kill()
            server.wait()
        if server.stdout:
            server.stdout.close()


def matrix(table: Any) -> Any:
    """Return the embedding column as float32 of shape (rows, DIMENSION)."""
    flat = table["embedding"].combine_chunks().flatten()
    return flat.to_numpy(zero_copy_only=False).reshape(-1, DIMENSION).astype("float32")


def load(tools: Tools, client: Any) -> None:
    """Create the collection, insert the sample, build the index."""
    kinds = tools.pymilvus.DataType
    schema = client.create_schema(auto_id=False, enable_dynamic_field=False)
    schema.add_field("package", kinds.VARCHAR, max_length=256, is_primary=True)
    schema.add_field("section", kinds.VARCHAR, max_length=64)
    schema.add_field("installed_size_kb", kinds.INT64)
    schema.add_field("depends", kinds.INT32)
    schema.add_field("tags", kinds.ARRAY, element_type=kinds.VARCHAR, max_capacity=256, max_length=128)
    schema.add_field(
        "description", kinds.VARCHAR, max_length=1024, enable_analyzer=True, analyzer_params={"type": "english"}
    )
    schema.add_field("words", kinds.SPARSE_FLOAT_VECTOR)
    schema.add_field("embedding", kinds.FLOAT_VECTOR, dim=DIMENSION)
    bm25 = tools.pymilvus.FunctionType.BM25
    schema.add_function(tools.pymilvus.Function("count_words", bm25, ["description"], ["words"]))
    index = client.prepare_index_params()
    index.add_index("embedding", index_type="HNSW", metric_type="COSINE", params={"M": 16, "efConstruction": 200})
    index.add_index("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    if client.has_collection(COLLECTION):
        client.drop_collection(COLLECTION)
    client.create_collection(COLLECTION, schema=schema)

    rows = insert(tools, client)
    begun = time.monotonic()
    with tools.console.status("Flushing and building an HNSW index …"):
        client.flush(COLLECTION)
        client.create_index(COLLECTION, index)
        client.load_collection(COLLECTION)
    tools.console.print(f"{rows:,} rows are indexed and loaded after {time.monotonic() - begun:.2f} s.\n")


def insert(tools: Tools, client: Any) -> int:
    """Insert the sample in batches with a progress bar, and return the row count."""
    packages = tools.parquet("packages")
    vectors = matrix(packages)
    names = [field.name for field in client_fields(packages)]
    begun = time.monotonic()
    with tools.rich.progress.Progress(console=tools.console) as progress:
        task = progress.add_task("Loading 7,000 Debian packages", total=len(packages))
        for start in range(0, len(packages), BATCH_ROWS):
            rows = packages.select(names).slice(start, BATCH_ROWS).to_pylist()
            for row, vector in zip(rows, vectors[start : start + BATCH_ROWS], strict=True):
                row["embedding"] = vector
            progress.advance(task, client.insert(COLLECTION, rows)["insert_count"])
    seconds = time.monotonic() - begun
    tools.console.print(f"Loaded in {seconds:.2f} s, {len(packages) / seconds:,.0f} rows/s, every batch durable.")
    return len(packages)


def client_fields(packages: Any) -> list[Any]:
    """Return the sample's scalar columns that are in the collection."""
    return [field for field in packages.schema if field.name not in ("embedding", "priority")]


def run_query(tools: Tools, client: Any, question: tuple[str, Any], condition: str) -> None:
    """Run one search and print its hits. `question` is (text, vector)."""
    text, vector = question
    begun = time.monotonic()
    hits = client.search(
        COLLECTION,
        [vector],
        anns_field="embedding",
        limit=HITS_SHOWN,
        filter=condition,
        output_fields=FIELDS,
        search_params={"params": {"ef": 64}},
    )[0]
    took_ms = (time.monotonic() - begun) * 1000
    escape = tools.rich.markup.escape
    title = f"[bold]{escape(text)}[/]" + (f"   where [cyan]{escape(condition)}[/]" if condition else "")
    show(tools, hits, title, took_ms)


def run_hybrid_search(tools: Tools, client: Any, question: tuple[str, Any]) -> None:
    """Run a hybrid dense and full-text search, which favours packages that rank high in both."""
    text, vector = question
    search = tools.pymilvus.AnnSearchRequest
    begun = time.monotonic()
    hits = client.hybrid_search(
        COLLECTION,
        [
            search([vector], "embedding", {"params": {"ef": 64}}, limit=10 * HITS_SHOWN),
            search([text], "words", {}, limit=10 * HITS_SHOWN),
        ],
        tools.pymilvus.RRFRanker(),
        limit=HITS_SHOWN,
        output_fields=FIELDS,
    )[0]
    took_ms = (time.monotonic() - begun) * 1000
    show(tools, hits, f"[bold]{tools.rich.markup.escape(text)}[/]   by meaning [cyan]and words[/]", took_ms)


def show(tools: Tools, hits: Any, title: str, took_ms: float) -> None:
    """Print the hits of one search."""
    escape = tools.rich.markup.escape
    table = tools.rich.table.Table(box=None, show_header=False, padding=(0, 1, 0, 2), expand=True)
    for share in (None, 3, None, None, 5):
        table.add_column(no_wrap=True, overflow="ellipsis", ratio=share)
    for hit in hits:
        entity = hit["entity"]
        table.add_row(
            f"{hit['distance']:.3f}",
            f"[green]{entity['package']}[/]",
            entity["section"],
            f"{entity['installed_size_kb']:,} kB",
            escape(entity["description"]),
        )
    tools.console.print(f"{title}   [dim]{took_ms:.1f} ms[/]", soft_wrap=True)
    tools.console.print(table)
    tools.console.print()


def fetch_model_files(tools: Tools) -> model_files.ModelFiles | None:
    """Return the embedding model's files, downloading it once. If that fails, say so and return None."""
    if (cached := model_files.find_cached_builtin(DEFAULT_EMBEDDING)) is not None:
        return cached
    tools.console.print("Downloading the model that embeds your queries from the Hugging Face hub (90 MB, once) …")
    try:
        return model_files.fetch_model(DEFAULT_EMBEDDING)
    except OSError as error:
        tools.console.print(escape_controls(str(error).partition("\n")[0]), markup=False, style="dim")
        tools.console.print("[bold]Without the model, a typed query is searched by words only, not by meaning.[/]\n")
        return None


def run_user_query(tools: Tools, client: Any, words: str) -> None:
    """Run a dense and a hybrid search for the user's query or, without the model, a full-text search."""
    model = fetch_model_files(tools)
    if model is not None:
        question = (words, load_encoder(model).embed([words])[0])
        run_query(tools, client, question, "")
        run_hybrid_search(tools, client, question)
        return
    begun = time.monotonic()
    hits = client.search(COLLECTION, [words], anns_field="words", limit=HITS_SHOWN, output_fields=FIELDS)[0]
    title = f"[bold]{tools.rich.markup.escape(words)}[/]   by [cyan]words only[/]" + ("" if hits else ": no hits")
    show(tools, hits, title, (time.monotonic() - begun) * 1000)


def print_next_steps(tools: Tools, data: str | None, own_words: bool) -> None:
    """Print the next steps, as commands that can be copied."""
    steps = [
        ("look at it", "elanus demo --ui"),
        ("run a server", "elanus serve    (make serve)"),
        ("use it", 'pymilvus.MilvusClient("http://127.0.0.1:19530")'),
        ("without a server", 'elanus.connect("./my.db") returns a MilvusClient for a directory'),
    ]
    if not own_words:
        steps.insert(
            0, ("try your own query", 'elanus demo "draw a family tree"    (make demo WORDS="draw a family tree")')
        )
    if data:
        steps.append(("serve this data", f"elanus serve --data {shlex.quote(SYSTEM.absolute_path(data))}"))
    tools.console.print("[bold]How to go on[/]")
    for goal, command in steps:
        tools.console.print(f"  {goal:<18}  {command}", soft_wrap=True)
