"""The listing of a bulk import's files as earlier releases offered it."""

from __future__ import annotations

from importlib.util import find_spec

from elanus.model.imports import Groups
from elanus.nodes.coordinator.jobs.import_files import Listing, find_job_files
from elanus.objects.import_sources import ImportSources


async def list_files(sources: ImportSources, groups: Groups) -> Listing:
    """Resolve the names of a request, without what is left out. Raises ImportFailedError."""
    return (await find_job_files(sources, groups)).listing


def has_office_extra() -> bool:
    """Return whether office files can be read."""
    return find_spec("anydoc") is not None
