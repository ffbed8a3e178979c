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
          python-version: "3.14"
      # The runner's image has Node.js and Chrome.
      - run: .ci/run
        env:
          PYTHON: python3.14
