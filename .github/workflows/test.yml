name: Test
on: [push, pull_request]
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.11"}
      - run: make test
      - run: make docs
  lowest:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.11"}
      - run: make lowest ARGS=--lowest-torch
  systems:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: macos-latest, extras: "lightning,mlx"}
          - {os: windows-latest, extras: lightning}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.11"}
      - run: pip install ".[${{ matrix.extras }}]" pytest pytest-timeout
      - run: python -m pytest --noconftest -m "soak or not soak" tests/test_systems.py
      - run: gradientmail selftest
  deepspeed:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.11"}
      - run: make soak-zero
