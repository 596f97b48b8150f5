# The quick part of `make check`, with the pinned tools in .venv. Set up with: make venv && pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: import-rules
        name: import rules
        entry: .venv/bin/lint-imports .ci/import_rules.toml --no-logo
        language: system
        types: [python]
        pass_filenames: false
