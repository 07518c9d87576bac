# Builds the files of `make dist` for a tag such as v0.1.4, and attaches them to the tag's release.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The image is Debian 12. A program that is linked on the runner itself needs a newer glibc than 2.34.
    container: rust:1.95-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The container runs as another user than the one who owns the checkout. The version includes the commit.
      - name: Let git read the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag names the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version" >&2
            exit 1
          fi
      - run: make dist
      - run: chaos/package/contents target/release
      - name: Keep one copy of the wheel, which serves every architecture
        if: matrix.arch != 'amd64'
        run: rm target/dist/*.whl
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: target/dist/rialto*
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: dist-*
          merge-multiple: true
      - name: Write one checksum file for both architectures
        run: sha256sum rialto[-_]* >SHA256SUMS
      - name: Attach the files to the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload --clobber "$GITHUB_REF_NAME" rialto[-_]* SHA256SUMS
          else
            gh release create --verify-tag --title "Rialto ${GITHUB_REF_NAME#v}" \
              --notes "docs/start/install.md explains how to install these files." "$GITHUB_REF_NAME" rialto[-_]* SHA256SUMS
          fi
