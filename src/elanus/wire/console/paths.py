"""The console's routes below `/elanus/`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.wire.console import files
from elanus.wire.console import protocol as p
from elanus.wire.console.session import Session, SessionBody, describe_session
from elanus.wire.console.vector_map import vector_map
from elanus.wire.rest.bodies import Body
from elanus.wire.rest.route import Route

CONSOLE_PATHS: Final[Mapping[str, Route]] = {
    "session": Route(SessionBody, describe_session, "Return the caller's name and privileges.", Session),
    "files/propose": Route(
        p.FileBody, files.propose, "Check a file, and propose a collection for it. Nothing is written.", p.FileReview
    ),
    "files/import": Route(p.FileBody, files.import_file, "Import a file.", p.ImportSummary),
    "files/export": Route(
        p.FileExportBody, files.export_file, "Export rows. On success the response is the file itself, not JSON."
    ),
    "map": Route(p.MapBody, vector_map, "Project a sample of vectors to two dimensions.", p.VectorMap),
    "demo/load": Route(Body, files.load_demo, "Create the collection `debian` with 7,000 packages.", p.ImportSummary),
    "demo/embed": Route(p.DemoEmbedBody, files.embed_demo_query, "Embed a query for the demo data.", p.DemoQuery),
    "demo/queries": Route(Body, files.demo_queries, "List questions about the demo data.", list[p.DemoQuery]),
}
