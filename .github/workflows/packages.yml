# For each version tag, builds the packages, tests them on clean machines, and attaches them to a draft release that a maintainer
# publishes. The build runs on Debian 12, so that the binary does not need a newer glibc.
name: packages
on:
  push: {tags: ["v*"]}
permissions: {contents: read}
jobs:
  packages:
    runs-on: ubuntu-24.04
    container: {image: "rust:1.95.0-bookworm", options: --privileged}
    env: {RUSTUP_TOOLCHAIN: 1.95.0}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with: {persist-credentials: false}
      - run: git config --global --add safe.directory "$PWD"
      - run: make packages PACKAGES=packages
      - run: make test-packages PACKAGES=packages
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: {name: packages, path: packages}
  release:
    needs: packages
    permissions: {contents: write}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with: {name: packages, path: packages}
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag packages/*
        env: {GH_TOKEN: "${{ github.token }}"}
