name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # There is no lock file and no cache, so each run installs the newest dependencies.
  checks:
    uses: ./.github/workflows/ci.yml

  plain:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test test-slow
        env:
          RPCFW_CORE: plain

  lowest:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.14-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --channel conda-forge gcc=16
      - run: echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: make test-lowest

  newest:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --channel conda-forge gcc=16
      - run: echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: make test-newest

  long:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: python:3.14-bookworm
      options: --init --security-opt seccomp=unconfined --security-opt apparmor=unconfined
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --channel conda-forge gcc=16
      - run: echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: git config --global --add safe.directory '*'
      - run: make test-long
        env:
          RPCFW_TEST_SEED: ${{ github.run_number }}
