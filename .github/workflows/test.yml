name: Test
on:
  push: {branches: ["**"]}
  pull_request:
  workflow_call:
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: .ci/run
      - run: make docs
  lowest:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: make lowest ARGS=--lowest-torch
  systems:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: macos-latest, extras: "lightning,mlx"}
          - {os: windows-latest, extras: lightning}
          - {os: ubuntu-24.04-arm, extras: "lightning,hf"}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: pip install ".[${{ matrix.extras }}]" pytest pytest-timeout
      - run: python -m pytest --noconftest -m "soak or not soak" tests/test_systems.py
      - run: gradientmail selftest --device cpu  # hosted Macs report a GPU on which PyTorch can't allocate
      - if: runner.os == 'macOS'
        run: gradientmail selftest --device mlx
      - if: runner.arch == 'ARM64'
        name: Compare the compiled loops with numpy
        run: |
          pip install hatchling hypothesis
          python scripts/compile_loops.py
          python -m pytest --noconftest tests/core/tensors/test_compiled_loops.py
  deepspeed:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: make soak-zero
