"""Regenerate the parts of `docs/reference` that come from the code: `make docs-reference`.

A page marks each generated part with `<!-- generated: NAME -->` and `<!-- end -->`; the prose around it is written by
hand. `settings.md` is generated as a whole. With `--check`, nothing is written, and stale pages are an error.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from itertools import groupby
from pathlib import Path

import msgspec

import elanus
from elanus.access import privileges
from elanus.app import cli
from elanus.app.commands.command_table import COMMANDS, GROUPS
from elanus.app.config import settings
from elanus.base import limits
from elanus.base.errors import ElanusError
from elanus.client.sync_client import ElanusClient
from elanus.http.limits import HttpLimits
from elanus.index import parameters, registry
from elanus.model import properties
from elanus.wire import rpc_table
from elanus.wire.proto import request_fields
from elanus.wire.rest import elanus_paths, paths, version1

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
PART = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
ERROR_MODULES = (
    "elanus.base.errors",
    "elanus.model.errors",
    "elanus.index.errors",
    "elanus.expr.errors",
    "elanus.model.row_policies",
    "elanus.access.errors",
    "elanus.quotas.errors",
    "elanus.wire.rest.caller",
)
INTERNAL_ERRORS = {
    *("ChannelNotAvailableError", "DeletesBehindError", "FencedError", "FileBusyError", "InvariantError"),
    *("NoHardLinksError", "ReplyLostError", "SchemaChangedError", "SegmentNotFoundError", "TooLargeError"),
}
"""Errors that the server's parts raise to each other."""
ADVICE = {
    "CallerError": "check the credentials and privileges",
    "DeniedError": "ask the operator",
    "InUseError": "stop that process, or use another directory or port",
    "MemoryLimitError": "release a collection, or raise the memory budget",
    "NotAuthenticatedError": "check the credentials",
    "NotPermittedError": "ask for the privilege",
    "QuarantinedError": "[repair the collection](../guides/recovery.md)",
}
"""What a person should do about errors whose `action` only tells a program not to retry."""
SHARED_OPTIONS = {
    "Settings options": ("serve", "--config --set"),
    "Server options": (
        "serve",
        "--host --port --processes --connection-age-max --access --reset-root-password "
        "--tls-certificate --tls-key --tls-authority --log-level --memory",
    ),
    "Cluster options": ("run", "--meta --store --wal"),
    "Connection options": ("backup", "--token --tls-authority --tls-certificate --tls-key --tls-server-name"),
    "Collection options": ("fork", "--from --database"),
    "Read options": ("query", "--filter --limit --columns --partitions --consistency --principal --skip-rls --body"),
    "Search options": ("search", "--vector --text --like --field --params"),
}
"""The groups of options that are described once, each with the command whose help gives their text."""


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table."""
    lines = [" | ".join(" ".join(str(cell).split()).replace("|", "\\|") for cell in row) for row in (head, *rows)]
    return "\n".join([f"| {lines[0]} |", "|---" * len(head) + "|", *(f"| {line} |" for line in lines[1:])])


def names(items: Iterable[object]) -> str:
    """Return the items as a comma-separated list of code spans."""
    return ", ".join(f"`{item}`" for item in items)


def summary(documented: object) -> str:
    """Return the first paragraph of a docstring."""
    return " ".join((inspect.getdoc(documented) or "").partition("\n\n")[0].split())


def size(count: int) -> str:
    """Return a number of bytes in MiB where that is exact."""
    return f"{count // limits.MIB} MiB" if count % limits.MIB == 0 else f"{count:,} bytes"


def commands() -> str:
    """Describe each command and its options."""
    (subparsers,) = (action for action in cli.parser()._actions if isinstance(action, argparse._SubParsersAction))
    parts = [
        table(
            (title, "Purpose"),
            ((f"[`{command.name}`](#elanus-{command.name})", command.summary) for command in group),
        )
        for title, group in GROUPS.items()
    ]
    header = ("Argument", "Meaning")
    arguments = {name: argument_rows(command) for name, command in subparsers.choices.items()}
    groups = {
        title: {option: arguments[name][option] for option in options.split()}
        for title, (name, options) in SHARED_OPTIONS.items()
    }
    for name, command in COMMANDS.items():
        parts += [f"## elanus {name}", subparsers.choices[name].description or "", f"Example: `{command.example}`"]
        titles = [title for title, group in groups.items() if group.keys() <= arguments[name].keys()]
        shared_rows = {row for title in titles for row in groups[title].values()}
        if own_rows := [row for row in arguments[name].values() if row not in shared_rows]:
            parts.append(table(header, own_rows))
        if titles:
            links = (f"[{title.split()[0].lower()}](#{title.lower().replace(' ', '-')})" for title in titles)
            parts.append(f"Shared options: {', '.join(links)}.")
    for title, group in groups.items():
        parts += [f"## {title}", table(header, group.values())]
    return "\n\n".join(parts)


def argument_rows(command: argparse.ArgumentParser) -> dict[str, tuple[str, str]]:
    """Return how each of a command's arguments is typed and what it means, by its name."""
    rows = {}
    for action in command._actions:
        if action.dest != "help" and action.help != argparse.SUPPRESS:
            name = action.option_strings[-1] if action.option_strings else action.dest
            rows[name] = (f"`{argument(action)}`", (action.help or "") % vars(action))
    return rows


def argument(action: argparse.Action) -> str:
    """Return an argument as it is typed. Alternatives are joined by slashes, since a bar would end a table cell."""
    value = str(action.metavar or "/".join(map(str, action.choices or ())) or action.dest.upper()).replace("|", "/")
    if action.nargs in ("?", "*"):
        value = f"[{value}]"
    return " ".join([*action.option_strings[-1:], *([] if action.nargs == 0 else [value])])


def signature_of(function: Callable[..., object]) -> str:
    """Return a function's signature, without the quotes of postponed annotations."""
    return re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", str(inspect.signature(function)))


def functions() -> str:
    """Describe the functions of the `elanus` package."""
    parts = []
    for name in elanus.__all__:
        if inspect.isfunction(function := getattr(elanus, name)):
            signature = signature_of(function)
            parts += [f"### elanus.{name}", f"```py\nelanus.{name}{signature}\n```", inspect.getdoc(function) or ""]
    return "\n\n".join(parts)


def client() -> str:
    """Describe what Elanus's client adds to pymilvus's."""
    parts = []
    for name in ("update", "undelete", "explain", "why_not", "is_direct"):
        member = getattr(ElanusClient, name)
        signature = "" if isinstance(member, property) else signature_of(member).replace("self, ", "")
        parts += [f"### client.{name}", f"```py\nclient.{name}{signature}\n```", inspect.getdoc(member) or ""]
    return "\n\n".join(parts)


def body_keys(body: type) -> str:
    """List the keys of a request body, except `dbName`, which all of them take."""
    return names(field.encode_name for field in msgspec.structs.fields(body) if field.encode_name != "dbName")


def shortened_body_keys(body: type) -> str:
    """Like `body_keys`, but name the route of version 2 whose long list of keys the body repeats."""
    keys = body_keys(body)
    for path in ("entities/search", "entities/hybrid_search", "entities/query", "entities/upsert"):
        repeated = body_keys(paths.PATHS[path][0])
        if keys == repeated or keys.startswith(f"{repeated}, "):
            return f"Those of `{path}`{keys.removeprefix(repeated)}"
    return keys


def routes() -> str:
    """List the REST routes by resource."""
    parts = []
    for resource in sorted({path.partition("/")[0] for path in paths.PATHS}):
        rows = (
            (f"`{path}`", body_keys(body))
            for path, (body, _) in sorted(paths.PATHS.items())
            if path.startswith(f"{resource}/")
        )
        parts += [f"### {resource}", table(("Path", "Body keys"), rows)]
    parts += ["### Not supported", f"These routes fail with code 10: {names(paths.UNSERVED)}."]
    methods = (("GET", version1.GET_PATHS), ("POST", version1.POST_PATHS))
    rows = (
        (f"`{method} {path}`", shortened_body_keys(body))
        for method, known in methods
        for path, (body, _) in known.items()
    )
    parts += ["## Version 1", "Paths are below `/v1/vector/`.", table(("Route", "Keys"), rows)]
    own = (
        (f"`{path}`", shortened_body_keys(one.body), one.summary)
        for path, one in sorted(elanus_paths.ELANUS_PATHS.items())
    )
    intro = "These take `POST`, are below `/elanus/`, and follow the conventions of version 2."
    return "\n\n".join([*parts, "## Routes of Elanus", intro, table(("Path", "Body keys", "Purpose"), own)])


def allowed_values(parameter: parameters.Parameter) -> str:
    """Describe the values that an index parameter accepts."""
    if isinstance(parameter, parameters.ChoiceParameter):
        return names(parameter.choices)
    if isinstance(parameter, parameters.FlagParameter):
        return "`true`, `false`"
    kind = "integer" if isinstance(parameter, parameters.IntegerParameter) else "number"
    if parameter.high >= parameters.INT32_MAX:
        return f"{kind}, at least {parameter.low:g}"
    below = "below " if getattr(parameter, "is_open", False) else ""
    return f"{kind}, {parameter.low:g} to {below}{parameter.high:g}"


def index_types() -> str:
    """Describe each vector index type: field types, metrics and parameters."""
    parts = []
    for kind in registry.INDEX_TYPES.values():
        if registry.is_scalar(kind.name) or kind.name in ("AUTOINDEX", "FAISS"):
            continue
        types, metrics = sorted(one.name for one in kind.data_types), sorted(kind.metrics)
        parts += [f"### {kind.name}", f"Fields: {names(types)}. Metrics: {names(metrics)}."]
        rows = [
            (f"`{one.name}`", stage, allowed_values(one), "" if one.default is None else f"`{one.default}`")
            for stage, known in (("build", kind.build_parameters), ("search", kind.search_parameters))
            for one in known
        ]
        if rows:
            parts.append(table(("Parameter", "Used at", "Values", "Default"), rows))
    return "\n\n".join(parts)


def declared_metrics() -> Iterator[tuple[str, str, str, str]]:
    """Yield each metric's name, type, labels and help text. The source is parsed, as some exist only in a server."""
    for file in Path(elanus.__file__).parent.rglob("*.py"):
        text = file.read_text(encoding="utf-8")
        if '"elanus_' not in text and '"milvus_' not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            match node:
                case ast.Call(
                    func=ast.Attribute(attr="counter" | "gauge" | "histogram" as kind),
                    args=[ast.Constant(value=str(name)), description, *more],
                ):
                    labels = ast.literal_eval(more[0]) if more else ()
                    yield f"`{name}`", kind, names(labels), ast.literal_eval(description)


def metrics() -> str:
    """List the Prometheus metrics."""
    return table(("Metric", "Type", "Labels", "Meaning"), sorted(set(declared_metrics())))


def errors() -> str:
    """List the errors by code."""
    found = {
        value
        for module in map(import_module, ERROR_MODULES)
        for value in vars(module).values()
        if inspect.isclass(value) and issubclass(value, ElanusError) and not value.__name__.startswith("_")
    } - {ElanusError}
    public, internal = [], []
    for one in sorted(found, key=lambda one: (one.code, one.__name__)):
        row = (one.code, f"`{one.__name__}`", re.sub(r"^(?:Code )?\d+: (.)", lambda m: m[1].upper(), summary(one)))
        if one.__name__ in INTERNAL_ERRORS:
            internal.append(row)
        else:
            public.append((*row, ADVICE.get(one.__name__, one.action.value)))
    intro = "The server's parts raise these to each other, and usually handle them. You may meet them in the log."
    tables = table(("Code", "Error", "Meaning", "Action"), public), table(("Code", "Error", "Meaning"), internal)
    return "\n\n".join((tables[0], "## Internal errors", intro, tables[1]))


def declared_properties() -> str:
    """List the properties of each level. Neighbours with the same default and effect share a row."""

    def cells(declared: properties.Property) -> tuple[str, str]:
        default = str(declared.default).lower() if isinstance(declared.default, bool) else declared.default
        effect = declared.effect + (" Needs the collection released." if declared.needs_release else "")
        return "" if default in (None, "") else f"`{default}`", effect

    sections = []
    for level, title, call in (
        (properties.Level.COLLECTION, "Collections", "alter_collection_properties"),
        (properties.Level.DATABASE, "Databases", "alter_database_properties"),
        (properties.Level.FIELD, "Fields", "alter_collection_field"),
        (properties.Level.INDEX, "Indexes", "alter_index_properties"),
    ):
        of_level = (declared for declared in properties.PROPERTIES.values() if level in declared.levels)
        rows = ((names(declared.key for declared in group), *shared) for shared, group in groupby(of_level, cells))
        sections += f"## {title}", f"Set them with `{call}`.", table(("Property", "Default", "Effect"), rows)
    return "\n\n".join(sections)


def rejected_properties() -> str:
    """List the property keys that are rejected."""
    return names(properties.REJECTED)


def harmless_options() -> str:
    """List the properties and the fields of gRPC requests that are accepted without effect."""

    def by_reason(kind: str, reasons: Mapping[str, str]) -> str:
        groups = groupby(reasons, reasons.__getitem__)
        return table((kind, "Why it is harmless"), ((names(keys), reason) for reason, keys in groups))

    return f"{by_reason('Property', properties.HARMLESS)}\n\n{by_reason('Field of a request', request_fields.HARMLESS)}"


def fixed_limits() -> str:
    """List the limits that no setting changes."""
    http = HttpLimits()
    rows = (
        ("Name length", f"{limits.NAME_LENGTH_MAX} characters"),
        ("Vector fields per collection", limits.VECTOR_FIELD_COUNT_MAX),
        ("Shards per collection", limits.SHARD_COUNT_MAX),
        ("Replicas per collection", f"{limits.REPLICA_COUNT_MAX:,}"),
        ("Vector dimensions", f"{limits.DIMENSION_MIN} to {limits.DIMENSION_MAX:,}"),
        ("TEXT value", size(limits.TEXT_BYTES_MAX)),
        ("JSON nesting and path depth", limits.JSON_DEPTH_MAX),
        ("Geometry nesting", limits.GEOMETRY_DEPTH_MAX),
        ("Array elements", f"{limits.ARRAY_CAPACITY_MAX:,}"),
        ("Nulls and defaults filled in for one write", size(limits.FILLED_BYTES_MAX)),
        ("`limit` of a search", f"{limits.TOP_K_MAX:,}"),
        ("`offset` + `limit`", f"{limits.RESULT_WINDOW_MAX:,}"),
        ("Query vectors per search", f"{limits.QUERY_COUNT_MAX:,}"),
        ("Groups of an aggregating query", f"{limits.QUERY_GROUP_COUNT_MAX:,}"),
        ("Dynamic keys and JSON paths in the groups and aggregates of a read", f"{limits.PATH_COUNT_MAX:,}"),
        ("Sort keys of a read, and its names to group by", f"{limits.SORT_KEY_COUNT_MAX:,}"),
        ("Aggregates of a query, and metrics of a search aggregation", f"{limits.AGGREGATE_COUNT_MAX:,}"),
        ("Output fields of a read", f"{limits.OUTPUT_FIELD_COUNT_MAX:,}"),
        ("Conditions in the filter of a read", f"{limits.PREDICATE_COUNT_MAX:,}"),
        ("A read without its queries, filter and template values", size(limits.READ_OPTION_BYTES_MAX)),
        ("Collections that one call flushes or describes", f"{limits.NAMED_COLLECTION_COUNT_MAX:,}"),
        ("Request", size(limits.REQUEST_BYTES_MAX)),
        ("Output fields of one response", size(limits.OUTPUT_BYTES_MAX)),
        ("Response", size(limits.RESPONSE_BYTES_MAX)),
        ("Request headers", size(http.header_bytes_max)),
        ("Concurrent requests per connection", f"{http.requests_max:,}"),
    )
    return table(("Limit", "Value"), rows)


def calls() -> str:
    """List Milvus's gRPC calls by their support."""
    known = sorted(rpc_table.CALLS.items())
    by_privilege: dict[str, list[str]] = {}
    for name, call in known:
        if call.is_served:
            by_privilege.setdefault(names([call.need.privilege]) if call.need.privilege else "any user", []).append(
                name
            )
    rows = ((names(served), privilege) for privilege, served in by_privilege.items())
    return "\n\n".join(
        (
            "### Supported calls",
            table(("Calls", "Required privilege"), rows),
            "### Rejected calls",
            f"These fail with code 10: {names(name for name, call in known if not call.is_served)}.",
            f"These return the gRPC status `UNIMPLEMENTED`: {names(sorted(rpc_table.ABSENT))}.",
        )
    )


def privilege_groups() -> str:
    """List the built-in privilege groups, each as an addition to the one before it."""
    rows, previous = [], ""
    for name, members in privileges.GROUPS.items():
        if name.endswith("ReadOnly"):
            rows.append((f"`{name}`", names(sorted(members))))
        else:
            rows.append(
                (f"`{name}`", f"All of `{previous}`, and {names(sorted(members - privileges.GROUPS[previous]))}")
            )
        previous = name
    ungrouped = sorted(set(privileges.PRIVILEGES).difference(*privileges.GROUPS.values()))
    return table(("Group", "Privileges"), [*rows, ("In no group", names(ungrouped))])


PARTS: dict[str, Callable[[], str]] = {
    part.__name__: part
    for part in (
        commands,
        functions,
        client,
        routes,
        index_types,
        metrics,
        errors,
        fixed_limits,
        declared_properties,
        rejected_properties,
        harmless_options,
        calls,
        privilege_groups,
    )
}


def current(page: Path) -> str:
    """Return the text that a page should have."""
    if page.name == "settings.md":
        return settings.markdown()
    return PART.sub(lambda part: f"{part[1]}\n{PARTS[part[2]]()}\n\n{part[3]}", page.read_text(encoding="utf-8"))


def main() -> None:
    """Rewrite the stale pages, or with `--check` exit with their names."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--check", action="store_true", help="write nothing; fail if a page is stale")
    pages = {page: current(page) for page in sorted(REFERENCE.glob("*.md"))}
    stale = {page: text for page, text in pages.items() if text != page.read_text(encoding="utf-8")}
    if options.parse_args().check and stale:
        sys.exit(f"stale in docs/reference: {', '.join(page.name for page in stale)}; run: make docs-reference")
    for page, text in stale.items():
        page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
