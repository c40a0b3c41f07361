# This workflow has not run yet. make lint checks it with actionlint.
name: ComfyUI

on:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  update:
    name: ${{ matrix.version }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: node:26-bookworm
      options: --init --shm-size 2g
    strategy:
      fail-fast: false
      matrix:
        version: [newest release, main branch]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: git clone --filter=blob:none https://github.com/Comfy-Org/ComfyUI "$RUNNER_TEMP/ComfyUI"
      - if: matrix.version == 'newest release'
        run: |
          cd "$RUNNER_TEMP/ComfyUI"
          git checkout --detach "$(git tag --list --sort=version:refname | grep -Ex 'v[0-9.]+' | tail -n 1)"
      - run: make test-comfyui-update COMFYUI_DIR="$RUNNER_TEMP/ComfyUI"
