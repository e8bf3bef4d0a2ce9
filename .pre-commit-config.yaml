# The hooks run the tools in .venv, so their versions are those of requirements-dev.lock. Run `make setup` first.
repos:
  - repo: local
    hooks:
      - id: format
        name: ruff format
        entry: .venv/bin/python -m ruff format --force-exclude
        language: system
        types: [python]
      - id: lint
        name: ruff check
        entry: .venv/bin/python -m ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: check
        name: make check
        entry: make check
        language: system
        pass_filenames: false
        stages: [pre-push]
