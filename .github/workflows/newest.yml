# The integrations use private names of the trainers, so any new release of one may break them.
name: Newest trainers
on:
  schedule: [{cron: "43 4 * * 1,4"}]
  workflow_dispatch:
jobs:
  trainers:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: make newest
  front-ends:
    strategy:
      fail-fast: false
      matrix: {tool: [trl, llamafactory, axolotl, swift]}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.12"}
      - run: make front-ends ARGS="--newest --only ${{ matrix.tool }}"
