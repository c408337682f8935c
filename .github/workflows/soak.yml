name: Soak
on:
  schedule: [{cron: "17 3 * * *"}]
  workflow_dispatch:
jobs:
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0}  # the nodes of released commits come from the history
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: conda create -q -y -p "$PWD/build/seaweedfs" --override-channels -c conda-forge seaweedfs=4.18
      - run: PATH="$PATH:$PWD/build/seaweedfs/bin" make soak ROUNDS=1
