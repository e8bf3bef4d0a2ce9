"""Creates the collection that `elanus import` has proposed, on any Milvus server."""

from __future__ import annotations

import argparse
from typing import Any

import msgspec

from elanus.app.commands.terminal import print_note
from elanus.exchange.analyzer_choice import STANDARD, UNICODE
from elanus.exchange.client import call_errors, describe_error
from elanus.exchange.importing import make_collection
from elanus.exchange.proposal import Proposal


def create_collection(client: Any, args: argparse.Namespace, proposal: Proposal) -> None:
    """Create the collection. If the server lacks an analyzer that the user did not ask for, use the standard one."""
    try:
        make_collection(client, proposal)
    except call_errors() as error:
        is_guess = UNICODE in proposal.analyzers.values() and not args.analyzer
        if not is_guess or UNICODE not in describe_error(error):
            raise
        print_note(f"This server has no {UNICODE} analyzer, so {STANDARD} is used, which cuts words at some marks.")
        analyzers = {name: STANDARD if kind == UNICODE else kind for name, kind in proposal.analyzers.items()}
        analyzer = analyzers.pop(proposal.words, STANDARD)
        make_collection(client, msgspec.structs.replace(proposal, analyzer=analyzer, more_words=analyzers))
