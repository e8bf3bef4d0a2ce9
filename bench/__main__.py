"""The entry point of `python -m bench`.

Spawned client processes import this module too, so everything stays behind the guard. Otherwise each would load the
command line and the plotting library.
"""

if __name__ == "__main__":
    from bench.support.environment import enter

    enter()

    from bench.compare.cli import main

    raise SystemExit(main())
