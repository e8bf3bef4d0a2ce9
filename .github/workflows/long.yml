name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: ./.github/actions/toolchains
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends debootstrap strace wine wine64 binutils
      - run: sudo env "PATH=$PATH" sh tools/cluster_services.sh
      - run: sudo --preserve-env env "PATH=$PATH" make test-long
