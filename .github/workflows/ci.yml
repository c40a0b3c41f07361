# This workflow has not run yet. make lint checks it with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      linux-only:
        description: Omit the jobs on macOS and Windows
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: node:26-bookworm # Wine and Chromium come from Debian
      options: --init --privileged --shm-size 2g # the tests create network namespaces
    strategy:
      fail-fast: false
      matrix:
        parts: [build generated lint chart, go, race chaos, torch pack queues, page install pythons, windows cross]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
      - run: apt-get update && apt-get install -y --no-install-recommends iproute2 python3-venv
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.parts }}

  macos:
    if: ${{ !inputs.linux-only }}
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
      - run: make --keep-going quickstart test

  windows:
    if: ${{ !inputs.linux-only }}
    runs-on: windows-2025
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
      - run: choco install make --no-progress
      - run: make quickstart
      - name: make test, with the packages of the short Wine suite
        run: |
          packages=$(sed -n 's/ *#.*//; /^\.\//p' test/windows/short.txt | xargs)
          skip=$(sed 's/ *#.*//; /^$/d; /^\.\//d; s/\$/$$/g' test/windows/excluded.txt | paste -sd '|')
          make test TESTS=short PKG="$packages" TESTFLAGS="-skip 'PyTorch|ComfyUI|$skip'"
        env:
          DISTORCH_BIN: ${{ github.workspace }}/bin/distorch.exe
