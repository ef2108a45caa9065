# The fast part of `make lint`, with the versions that it installs into .env. Enable it with `pre-commit install`.
repos:
  - repo: local
    hooks:
      - { id: ruff-check, name: ruff check, entry: .env/bin/ruff check --fix, language: system, types: [python] }
      - { id: ruff-format, name: ruff format, entry: .env/bin/ruff format, language: system, types: [python] }
      - id: import-contracts
        name: import contracts
        entry: .env/bin/lint-imports --no-cache
        language: system
        files: ^(launcher/|pyproject\.toml)
        pass_filenames: false
