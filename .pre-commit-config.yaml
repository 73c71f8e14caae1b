# Enable with `make install && .venv/bin/pre-commit install`. The hooks run the locked tools that `make lint` runs.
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
      - id: biome
        name: biome
        entry: node_modules/.bin/biome check --write --error-on-warnings --no-errors-on-unmatched
        language: system
        types: [javascript]
      - id: import-layers
        name: import layers
        entry: .venv/bin/lint-imports --no-cache
        language: system
        files: ^(node/|validator/|\.importlinter$)
        pass_filenames: false
