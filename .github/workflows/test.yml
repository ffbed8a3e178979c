# Runs the checks that a change must pass. This workflow has not run yet.
name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      # The runner's image has Chrome.
      - run: .ci/run

  free-threaded:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # Otherwise an extension module that has not declared its support would enable the GIL.
      PYTHON_GIL: "0"
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15t"
      - run: python -m venv .venv
      - run: .venv/bin/python -m pip install --constraint constraints.txt '.[test]'
      - run: >-
          .venv/bin/python -P -m pytest --timeout 600 --tier quick tests/unit/client
      - run: >-
          .venv/bin/python -P -m pytest --timeout 600
          tests/integration/client/test_worker_live.py tests/integration/client/test_jobs_of_threads.py

  macos:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test

  # What `make test-windows` runs under Wine.
  windows:
    runs-on: windows-2025
    timeout-minutes: 60
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m venv .venv
      - run: .venv/Scripts/python -m pip install --constraint constraints.txt '.[test]'
      - run: >-
          .venv/Scripts/python -P -m pytest --timeout 600 --tier quick
          tests/unit/system tests/unit/wheel tests/raft/storage tests/unit/client
      - run: .venv/Scripts/python -P -m pytest --timeout 600 tests/windows
