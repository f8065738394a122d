name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The integration tests install Debian's servers, and need user namespaces.
      image: python:3.14-bookworm
      options: --init --security-opt seccomp=unconfined --security-opt apparmor=unconfined
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests extract earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --channel conda-forge gcc=16 go-nocgo=1.27 openjdk=25 maven=3.10
      - run: echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: git config --global --add safe.directory '*'
      - run: bash .ci/run --strict # publish.yml relies on this job, so every step must run

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: make test
      - run: make demo

  windows:
    runs-on: windows-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: python -m pip install --editable ".[test]"
      - run: python -m pytest -m "not integration" tests/portability
      - run: python -m pytest -n auto tests/client tests/server tests/protocols
