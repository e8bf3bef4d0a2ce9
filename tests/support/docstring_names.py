"""Finds code names in docstrings that a renaming has left behind."""

from __future__ import annotations

import ast
import builtins
import keyword
import re
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from elanus.app.config.settings import describe

if TYPE_CHECKING:
    from tests.test_architecture import Module

ROOT = Path(__file__).resolve().parents[2]
NAME = re.compile(r"`([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?:\([^`]*\))?`")
PATH = re.compile(r"`([\w/]+\.py)`")
CAMEL_CASE = re.compile(r"[a-z]+[A-Z]\w*")
"""A member of a JSON body."""
NAME_FIELDS = {"id", "attr", "name", "arg", "asname", "module"}
FILE_SUFFIXES = {"py", "txt", "json", "toml", "md", "so", "db", "yaml", "conf"}
# Names of other systems, and placeholders, that look like ours.
FOREIGN = {
    *("np", "grpc", "google", "MilvusClient", "Process.send_signal", "read_all"),
    *("_english_", "_total", "_default_0", "_default_1"),
    *("package", "Role.method", "database.name", "group.name"),
    *("emb_0", "emb_1", "field_2", "find_", "ilar", "sprs", "bool8", "oneof", "serializable", "x509_subject"),
    *("AnalyzerToken", "ElementIndices", "MilvusServiceStub", "MILVUS_URI", "read_pandas", "to_pandas"),
    *("ArrowArray", "Py_buffer", "NPY_DISABLE_CPU_FEATURES", "memchr", "memcpy", "memset", "mv"),
    *("MEMORYSTATUSEX", "OVERLAPPED", "PROCESS_MEMORY_COUNTERS", "SECURITY_ATTRIBUTES"),
    *("MemoryHigh", "RssAnon", "rusage_info_v0", "sched_attr"),
}


@dataclass
class Names:
    """The names that a set of modules defines and uses."""

    used: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """By module: every identifier in its code."""
    members: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """By the last part of a module's name, or a class's name: what it contains."""
    bases: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    quoted: set[str] = field(default_factory=set)
    """The words of string constants: settings, properties, parameters of requests, events."""
    docstrings: list[tuple[Module, ast.Constant]] = field(default_factory=list)

    def add(self, module: Module) -> None:
        parts = ["elanus", *module.name.split(".")]
        for outer, inner in pairwise(parts):
            self.members[outer].add(inner)
        docstrings = {node.value for node in module.nodes if isinstance(node, ast.Expr)}
        for node in module.nodes:
            self.used[module.name].update(identifiers(node))
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                if node in docstrings:
                    self.docstrings.append((module, node))
                else:
                    self.quoted.update(re.findall(r"\w+", node.value), re.findall(r"\w+(?:\.\w+)+", node.value))
            elif isinstance(node, ast.ClassDef):
                self.members[node.name].update(class_members(node))
                self.bases[node.name].update(name for base in node.bases for name in identifiers(base))
        self.members[parts[-1]].update(name for node in module.tree.body for name in defined_by(node))

    def has_member(self, owner: str, name: str) -> bool:
        return name in self.members[owner] or any(self.has_member(base, name) for base in self.bases[owner] - {owner})


def identifiers(node: ast.AST) -> list[str]:
    names = [getattr(node, part) for part in node._fields if part in NAME_FIELDS]
    return [word for name in names if isinstance(name, str) for word in name.split(".")]


def defined_by(statement: ast.stmt) -> list[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    return [name for node in ast.walk(statement) if is_binding(node) for name in identifiers(node)]


def is_binding(node: ast.AST) -> bool:
    return isinstance(node, ast.alias) or isinstance(getattr(node, "ctx", None), ast.Store)


def class_members(cls: ast.ClassDef) -> list[str]:
    assigned = [node.attr for node in ast.walk(cls) if isinstance(node, ast.Attribute) and is_binding(node)]
    return [*assigned, *(name for statement in cls.body for name in defined_by(statement))]


def unresolved(sources: tuple[Module, ...]) -> list[str]:
    """Return the backquoted names that lead nowhere.

    A member must belong to the module or class before it. A bare function or variable must occur in the module, in its
    package or in a module that it imports; a class or a constant may be anywhere. A name of another system has to be in
    `FOREIGN`.
    """
    names = Names()
    for module in sources:
        names.add(module)
    owners = set(names.members)
    anywhere = set().union(*names.used.values())
    external = {*dir(builtins), *keyword.kwlist, *sys.stdlib_module_names, *FOREIGN, *names.quoted}
    external.update(setting.name for setting in describe())
    paths = [f"/{module.path}" for module in sources]

    def is_file(path: str) -> bool:
        return (ROOT / path).exists() or any(one.endswith(f"/{path}") for one in paths)

    def resolves(module: Module, name: str) -> bool:
        first, *rest = name.split(".")
        if name in external or CAMEL_CASE.fullmatch(name) or (rest and (rest[-1] in FILE_SUFFIXES or first in FOREIGN)):
            return True
        if not rest:
            if (
                name in names.used[module.name]
                or name in owners
                or (name.lstrip("_")[:1].isupper() and name in anywhere)
            ):
                return True
            package = module.path.rpartition("/")[0].replace("/", ".")
            nearby = [
                target.removeprefix("elanus.")
                for node in module.imports
                if isinstance(node, ast.ImportFrom)
                for target in (node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names))
            ]
            nearby += [other for other in names.used if other.startswith(package)]
            return not name.startswith("_") and any(name in names.used.get(other, ()) for other in nearby)
        if first in owners and names.has_member(first, rest[0]):
            return len(rest) == 1 or resolves(module, ".".join(rest))
        if first in sys.stdlib_module_names and first not in owners:
            return True
        is_class = first in owners and first[0].isupper()
        is_variable = not is_class and first in (anywhere if first.isupper() else names.used[module.name])
        return is_variable and set(rest) <= anywhere

    wrong = []
    for module, docstring in names.docstrings:
        missing = [name for name in NAME.findall(docstring.value) if not resolves(module, name)]
        missing += [path for path in PATH.findall(docstring.value) if not is_file(path)]
        wrong += [f"{module.path}:{docstring.lineno}: `{name}` is stale, or needs its module" for name in missing]
    return wrong
