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
        run: apt-get update -qq && apt-get install -y -qq ca-certificates curl git make python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Run the gate, the demo and the smoke tests
        run: .ci/run
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-reports
          path: build/junit
