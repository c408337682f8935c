# Builds a wheel for each platform, checks them, and publishes them when a version is tagged and its tests pass.
name: Release
on:
  push: {tags: ["v*"]}
  workflow_dispatch:
jobs:
  test:
    uses: ./.github/workflows/test.yml
  sources:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - name: Build the sources, and a wheel without compiled loops for Windows and all other platforms
        run: pip install build && CC=false python -m build
      - uses: actions/upload-artifact@v6
        with: {name: dist-any, path: dist}
  wheels:
    strategy:
      matrix: {os: [ubuntu-24.04, ubuntu-24.04-arm, macos-latest]}
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: pip install build && python -m build --wheel
      - if: runner.os == 'Linux'
        name: Name the oldest C library that the loops need
        run: |
          pip install auditwheel patchelf
          mv dist built
          auditwheel repair --wheel-dir dist built/*.whl
      - run: pip install dist/*.whl
      - run: python -c "from gradientmail_core.tensors.compiled_loops import LIBRARY; assert LIBRARY"
      - uses: actions/upload-artifact@v6
        with: {name: "dist-${{ matrix.os }}", path: dist}
  check:
    needs: wheels
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
        python-version: ["3.11", "3.12", "3.13"]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "${{ matrix.python-version }}"}
      - uses: actions/download-artifact@v7
        with: {name: "dist-${{ matrix.os }}", path: dist}
      - run: python scripts/check_wheel.py dist/*.whl
  publish:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: [test, sources, check]
    runs-on: ubuntu-latest
    environment: pypi
    permissions: {id-token: write}
    steps:
      - uses: actions/download-artifact@v7
        with: {pattern: "dist-*", merge-multiple: true, path: dist}
      - uses: pypa/gh-action-pypi-publish@release/v1
