"""Runs one seed: `python -m tests.model.run SEED STEPS`."""

from __future__ import annotations

import argparse
import ast
import tempfile
from dataclasses import replace
from pathlib import Path

from tests.model import joins, operations
from tests.model.config import Config, choose_config
from tests.model.deployment import Deployment
from tests.model.reads import check_reads
from tests.model.session import Session


def run_model(home: Path, seed: int, step_count: int, config: Config) -> None:
    """Print and run the seed's operations. Raises AssertionError if the server and the model differ."""
    print(f"seed {seed}: {config}")
    deployment = Deployment(home, config)
    session = Session(seed, config, deployment)
    steps = session.rng.choices(list(operations.WEIGHTS), list(operations.WEIGHTS.values()), k=step_count)
    if config.has_joins:
        steps[::10] = [joins.join] * len(steps[::10])
    try:
        deployment.start()
        session.create_collection()
        operations.create_partition(session)
        operations.insert(session, config.row_count)
        last_steps = [operations.change_extra_inputs] if config.has_function else []
        for number, step in enumerate([*steps, operations.load, *last_steps, operations.export]):
            print(f"{number}: {step.__name__} ({len(session.state.rows)} rows)", flush=True)
            session.mark_time()
            step(session)
            check_reads(session)
    finally:
        deployment.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("steps", type=int)
    for flag, text in (
        ("--set", "a server setting"),
        ("--property", "a collection property"),
        ("--config", "a field of Config, such as row_count=20000"),
    ):
        parser.add_argument(
            flag, action="append", default=[], metavar="NAME=VALUE", type=lambda pair: pair.split("=", 1), help=text
        )
    args = parser.parse_args()
    config = choose_config(args.seed)
    for name, value in args.config:
        is_text = isinstance(getattr(config, name), str)
        config = replace(config, **{name: value if is_text else ast.literal_eval(value)})
    if config.has_joins:
        config = joins.with_joins(config)
    config = replace(
        config, settings=config.settings | dict(args.set), properties=config.properties | dict(args.property)
    )
    with tempfile.TemporaryDirectory() as home:
        run_model(Path(home), args.seed, args.steps, config)


if __name__ == "__main__":
    main()
