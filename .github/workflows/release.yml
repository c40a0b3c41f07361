# This workflow has not run yet. make lint checks it with actionlint.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml
    with:
      linux-only: true

  draft:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
          cache: false
      - if: ${{ !vars.WHEEL_NAME }}
        run: echo "::warning::The draft has no wheels and no pack for the Comfy Registry. Set the repository's variable WHEEL_NAME."
      - run: make dist NVML_CC=gcc WHEEL_NAME="$WHEEL_NAME" DOWNLOAD_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download"
        env:
          WHEEL_NAME: ${{ vars.WHEEL_NAME }}
      - name: Check the version
        run: |
          if [ "v$(cat dist/VERSION)" != "$GITHUB_REF_NAME" ]; then
            echo "the tag $GITHUB_REF_NAME builds version $(cat dist/VERSION): correct the tag or the file VERSION"
            exit 1
          fi
      - name: Create a draft release
        run: |
          find dist -maxdepth 1 -type f -exec gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)." {} +
        env:
          GH_TOKEN: ${{ github.token }}
