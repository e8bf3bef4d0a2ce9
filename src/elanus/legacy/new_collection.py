"""How `elanus import` created a collection until release 0.7.0. See `exchange.new_collection`."""

from __future__ import annotations

import argparse
from typing import Any

from elanus.app.commands.terminal import TerminalReporter
from elanus.exchange.new_collection import create_proposed
from elanus.exchange.proposal import Proposal


def create_collection(client: Any, args: argparse.Namespace, proposal: Proposal) -> None:
    """Create the proposed collection."""
    create_proposed(client, proposal, TerminalReporter(), is_analyzer_named=bool(args.analyzer))
