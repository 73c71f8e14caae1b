name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-latest
    # The distribution that Hydra is tested on. Ubuntu offers Chromium only as a snap.
    container:
      image: debian:12
      options: --init --shm-size 2g
    timeout-minutes: 60
    steps:
      - name: Install Python, git and make
        run: apt-get update -qq && apt-get install -y -qq ca-certificates curl git libatomic1 make python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      - uses: actions/setup-node@v6
        with:
          node-version-file: package.json
      - name: Run the gate, the demo and the smoke tests
        run: .ci/run
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-reports
          path: build/junit

  # Trainers, contributors and sponsors. Validators and the contracts' tools are tested only on Linux.
  desktop:
    strategy:
      fail-fast: false
      matrix:
        system: [windows-latest, macos-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v6
        with:
          activate-environment: true
      - name: Install the base
        run: uv pip install --constraints requirements.lock --editable .
      - name: Check that it computes the same bits as every other machine
        run: python -c "from hydra_node.compute.exact import self_test; self_test.check()"
      - name: Install the extras and pytest
        run: uv pip install --constraints requirements.lock --editable ".[sponsor,validator]" --group unit-tests
      - name: Run the unit tests
        run: python -m pytest -n auto --dist loadfile -m "not slow and not stress" tests/unit --ignore tests/unit/validator
