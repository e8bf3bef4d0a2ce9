"""The registry of file resources, and the check and file lookup of every new analyzer.

The registry is one small object per name in the object store, whose put-if-absent keeps names unique across proxies.
Fields get their own copy of a file (`text.files`), so removing a resource affects no collection.
"""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.base.errors import StorageError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.base.telemetry.events import Events
from elanus.model.errors import BadParameterError
from elanus.model.file_resources import FileResource
from elanus.model.schema import ANALYZER_FILES, FieldSchema
from elanus.objects import paths
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, ObjectStore
from elanus.text.analyzer import make_analyzer
from elanus.text.errors import AnalyzerError
from elanus.text.fields import is_analyzed
from elanus.text.files import FILE_BYTES_MAX, compress_files, file_references, with_files
from elanus.text.options import components, ignored_options
from elanus.text.parameters import decode_parameters

RESOURCE_COUNT_MAX: Final = 256
NAME_BYTES_MAX: Final = 255
_RECORD_BYTES_MAX: Final = 8 * KIB
_PARAMETER_CHARACTER_US: Final = 0.5
_LOGGED_CHARACTERS_MAX: Final = 200


class FileResources:
    """Adds, removes and lists file resources."""

    def __init__(self, runtime: Runtime, events: Events, objects: ObjectStore) -> None:
        self._events = events
        self._runtime = runtime
        self._store = objects

    async def add_file_resource(self, request: FileResource) -> None:
        if not 0 < len(request.name.encode()) <= NAME_BYTES_MAX:
            raise BadParameterError(f"the name of a file resource must have 1 to {NAME_BYTES_MAX} bytes")
        await self._content(request, FILE_BYTES_MAX)
        key, known = paths.file_resource(request.name), await self._store.list(paths.FILE_RESOURCES_PREFIX)
        if key not in known and len(known) >= RESOURCE_COUNT_MAX:
            raise BadParameterError(f"there are {RESOURCE_COUNT_MAX} file resources already; remove one")
        try:
            await self._store.put(key, msgspec.json.encode(request))
        except ObjectExistsError:
            raise BadParameterError(f"file resource {request.name} already exists with another path") from None

    async def remove_file_resource(self, request: FileResource) -> None:
        await self._store.delete(paths.file_resource(request.name))

    async def list_file_resources(self) -> tuple[FileResource, ...]:
        found = [await self._registered(key) for key in await self._store.list(paths.FILE_RESOURCES_PREFIX)]
        return tuple(sorted(filter(None, found), key=lambda resource: resource.name))

    async def resolve_analyzer(self, parameters: str) -> str:
        files = await self._files_of(parameters, is_multi=False)
        compute = self._runtime.compute
        resolved = await compute.run(with_files, parameters, files) if files else parameters
        await run_or_offload(compute, _PARAMETER_CHARACTER_US * len(resolved), make_analyzer, resolved)  # It is cached.
        return resolved

    async def resolved_field(self, field: FieldSchema) -> FieldSchema:
        """Return a new field with a copy of its analyzers' files. Raises BadParameterError for an unusable option."""
        params = field.declared_type_params
        if is_analyzed(field):
            is_multi = "multi_analyzer_params" in params
            parameters = params.get("multi_analyzer_params" if is_multi else "analyzer_params", "")
            try:
                files = await self._files_of(parameters, is_multi=is_multi)
            except AnalyzerError as error:
                raise BadParameterError(f"field {field.name}: {error.message}") from error
            params |= {ANALYZER_FILES: files} if files else {}
        return msgspec.structs.replace(field, type_params=params)

    async def _files_of(self, parameters: str, *, is_multi: bool) -> str:
        """Check an analyzer's options and return its packed files, or "" if it names none. Raises AnalyzerError."""
        cost_us = _PARAMETER_CHARACTER_US * len(parameters)
        ignored, references = await run_or_offload(self._runtime.compute, cost_us, _inspect, parameters, is_multi)
        if ignored:
            self._events.warning("analyzer.options_ignored", options=ignored[:_LOGGED_CHARACTERS_MAX])
        files: dict[str, bytes] = {}
        for name, file_name in references:
            resource = await self._registered(paths.file_resource(name))
            if resource is None:
                raise AnalyzerError(f"file resource {name} not found; register it with add_file_resource")
            if resource.path.rpartition("/")[2] != file_name:
                raise AnalyzerError(
                    f"file resource {name} is {resource.path}, and file_name {file_name} is not its name"
                )
            files[name] = await self._content(resource, FILE_BYTES_MAX - sum(map(len, files.values())))
        return await self._runtime.compute.run(compress_files, files) if files else ""

    async def _registered(self, key: str) -> FileResource | None:
        try:
            return msgspec.json.decode(await self._store.get_range(key, 0, _RECORD_BYTES_MAX), type=FileResource)
        except ObjectNotFoundError:
            return None

    async def _content(self, resource: FileResource, bytes_max: int) -> bytes:
        """Read a resource's file. Raises BadParameterError if it is missing or longer than `bytes_max`."""
        missing = BadParameterError(f"file resource path {resource.path} does not exist in the server's object store")
        key = paths.imported(resource.path)
        if key is None or key.endswith(".object"):
            raise missing
        try:
            content = await self._store.get_range(key, 0, bytes_max + 1)
        except ObjectNotFoundError:
            raise missing from None
        except StorageError as error:
            if isinstance(error.__cause__, IsADirectoryError | NotADirectoryError):
                raise missing from None
            raise
        if len(content) > bytes_max:
            raise BadParameterError(
                f"{resource.path} is too large: an analyzer's files may total {FILE_BYTES_MAX // MIB} MiB"
            )
        return content


def _inspect(parameters: str, is_multi: bool) -> tuple[str, list[tuple[str, str]]]:
    """Return an analyzer's ignored options as text, and the resource and file name of each file that it uses."""
    found = list(components(decode_parameters(parameters), is_multi=is_multi))
    ignored = ", ".join(f"{name} of {one.kind}" for one in found for name in ignored_options(one))
    return ignored, list(file_references(found))
