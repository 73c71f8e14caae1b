name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        name: List the parts of make verify
        run: echo "parts=$(make parts | jq --raw-input --compact-output 'split(" ")')" >> "$GITHUB_OUTPUT"

  verify:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-latest
    container:
      image: debian:12
      # The tests of partitions and of NAT traversal create network namespaces.
      options: --init --shm-size 2g --privileged
    timeout-minutes: 45
    steps:
      - name: Install the system packages
        env:
          DEBIAN_FRONTEND: noninteractive
        run: >
          apt-get update -qq && apt-get install -y -qq --no-install-recommends
          ca-certificates curl git make python3-venv chromium firefox-esr pocl-opencl-icd oclgrind espeak-ng
          caddy iproute2 nftables miniupnpd-nftables dbus gnome-keyring libglib2.0-bin
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make install
      - id: data
        uses: actions/cache@v4
        with:
          path: build/data
          key: data-${{ hashFiles('scripts/fetch_data.py') }}
      - run: make data
        if: steps.data.outputs.cache-hit != 'true'
      # A publisher's outage fails the job, but must not keep the other tests from running.
      - run: make verify PARTS=${{ matrix.part }}
        if: ${{ !cancelled() }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-reports-${{ matrix.part }}
          path: build/junit
