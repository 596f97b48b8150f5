name: tests

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

# The containers are privileged because test hosts are network namespaces. --init reaps the processes that tests kill.
jobs:
  ci:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 90
    # With several runners, nothing has to rotate as in .ci/run.
    strategy:
      fail-fast: false
      matrix:
        targets:
          - check check-features install-system-tools test
          - test-system PART=1/4
          - test-system PART=2/4
          - test-system PART=3/4
          - test-system PART=4/4
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.targets }} ARGS=--require-features
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: cpu-times-${{ strategy.job-index }}
          path: build/cpu-times-*.jsonl

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
      - run: make test-all PART=${{ matrix.part }}/4
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: results-${{ matrix.part }}
          path: build/*.jsonl

  compat:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      options: --init --shm-size 2g
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create --yes --prefix /opt/python3.15 --channel conda-forge python=3.15 pip
      - run: ln -s /opt/python3.15/bin/python3.15 /usr/local/bin
      - run: make compat
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: compat
          path: build/compat.json
