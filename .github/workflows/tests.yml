name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make check docs PYTHON=python

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/cache@v4
        with:
          path: ~/.cache/reliamq
          key: servers-${{ runner.os }}-${{ hashFiles('tests/support/installing/*.*') }}
      - run: make test PYTHON=python ORDER=${{ github.run_number }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: server-logs
          path: build/server-logs

  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make newest PYTHON=python
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: server-logs-newest
          path: build/server-logs

  test-full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm # `make system-packages` needs Debian
      options: --init --shm-size=1g
    timeout-minutes: 90 # the longest part takes up to 50 minutes, after the installation
    strategy:
      fail-fast: false
      matrix:
        part:
          - kafka
          - rabbitmq
          - redis
          - valkey
          - nats
          - postgresql
          - mysql
          - mariadb
          - upgrade
          - migration
          - browser
          - tutorial
          - registry
          - object-store
          - tracing
          - scale
          - core
          - integrations
          - system
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run the released commits
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make system-packages
      - run: make test-full PARTS=${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: server-logs-${{ matrix.part }}
          path: build/server-logs
