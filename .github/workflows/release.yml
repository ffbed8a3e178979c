# Builds the files of a release, and attaches them to the release of a pushed tag.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # pyproject.toml has the settings of cibuildwheel, which also audits and tests each wheel.
  compiled:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: pipx run cibuildwheel==4.4.0 --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: compiled-${{ runner.arch }}
          path: dist/
          if-no-files-found: error

  # The source distribution, the wheel that every other platform installs, and the tested versions.
  interpreted:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: pipx run build
        env:
          PIP_CONSTRAINT: ${{ github.workspace }}/constraints.txt
      - run: cp constraints.txt dist/
      - uses: actions/upload-artifact@v6
        with:
          name: interpreted
          path: dist/
          if-no-files-found: error

  # Only this job may write, and it runs no code of the repository.
  attach:
    if: github.ref_type == 'tag'
    needs: [compiled, interpreted]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
