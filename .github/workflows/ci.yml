# The targets of .ci/run, side by side. The Makefile installs all Python packages.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    if: github.event_name != 'schedule'
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: check demo test }
          - { target: 'test MARKS="slow and not nightly"', as_root: true }
          - { target: test-cluster QUICK=1, as_root: true }
          - { target: test-stores test-lowest test-threads QUICK=1 }
          - { target: test-latest QUICK=1 LATEST_PYTHON=3.13 }
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/make
        with:
          target: ${{ matrix.target }}
          as_root: ${{ matrix.as_root }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # test-released reads the last release
      - uses: ./.github/make
        with:
          target: nightly
          as_root: true
