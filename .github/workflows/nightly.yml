name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  groups:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "names=$(python3 tests/groups.py | jq -Rc 'split(" ")')" >> "$GITHUB_OUTPUT"

  slow:
    name: make slow-${{ matrix.group }}
    needs: groups
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.groups.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version, cache: pip, cache-dependency-path: constraints.txt}
      # The runner's image already has Chrome.
      - run: >-
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends
          iperf3 iproute2 nftables nginx-light openssh-server prometheus slurm-wlm tinyproxy-bin
      # Network namespaces and Slurm need root.
      - run: make dev && sudo --preserve-env env PATH="$PATH" make slow-${{ matrix.group }}

  # Ray and Grain keep .python-version at 3.14, but `make test` needs neither.
  newest-python:
    name: make test on Python 3.15
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version: "3.15", cache: pip, cache-dependency-path: constraints.txt}
      - run: make test PYTHON=python3.15

  make:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [fuzz, mutants, oldest-torch, wheel, newest-torchtitan, newest-megatron-core, newest-maxtext]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version, cache: pip, cache-dependency-path: constraints.txt}
      - run: make ${{ matrix.target }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with: {name: "failing-plans-${{ matrix.target }}", path: sim-failures, if-no-files-found: ignore}
