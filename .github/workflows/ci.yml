name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Advisories are published without any commit.
  schedule:
    - cron: "17 5 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests install Debian's packages, and mount small file systems.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/ringkv-target
            /usr/local/cargo/registry
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.config/last-release') }}
          restore-keys: test-
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: make test
      # The incremental results would take most of the cache's quota.
      - run: rm -rf ~/.cache/ringkv-target/build/release/incremental

  audit:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make audit
