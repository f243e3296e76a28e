name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # for weekly.yml
    inputs:
      weekly:
        description: Also run the repetitions that take too long for every change
        type: boolean
        default: false

permissions:
  contents: read

env:
  BARNACLE_TRIO_NO_DEPRECATIONS: "1"

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    name: Python ${{ matrix.python }}, ${{ matrix.resolution }} dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
        resolution: [highest]
        include:
          - python: "3.14"
            resolution: lowest-direct
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # Some tests read the released versions from the history.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - name: Install Erlang and uv
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends erlang-base erlang-ssl
          python -m pip install uv
      - name: Install the package
        env:
          BARNACLE_TRIO_BUILD: compiled
          RESOLUTION: ${{ matrix.resolution }}
        run: |
          uv venv --python python
          uv pip install --resolution "$RESOLUTION" -e '.[test]'
      - name: Run the tests
        run: .venv/bin/python -m pytest

  laptops:
    name: README's commands on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - os: macos-15
            scripts: .venv/bin
          - os: windows-2025
            scripts: .venv/Scripts
    defaults:
      run:
        shell: bash
    env:
      SCRIPTS: ${{ matrix.scripts }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Install Erlang, and add loopback addresses
        if: runner.os == 'macOS'
        run: |
          brew install erlang
          for last in {2..9}; do sudo ifconfig lo0 alias "127.0.0.$last"; done
      - name: Run the demo
        run: |
          python -m venv .venv
          "$SCRIPTS/pip" install -q -e '.[cli,page]'
          "$SCRIPTS/barnacle" demo
      - name: Run the tests
        run: |
          "$SCRIPTS/pip" install -q -e '.[test]'
          "$SCRIPTS/python" -m pytest

  full:
    name: Lint, fuzzing, wheels and all tests
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.weekly && 180 || 120 }}
    container:
      image: python:3.14-bookworm # The version in `.python-version`.
      # The tests create network and mount namespaces, use IPv6, and leave orphans to be reaped.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - name: Install what the other steps need
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          git config --system --add safe.directory "$GITHUB_WORKSPACE/.git"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ inputs.weekly && '--weekly' || '' }}
