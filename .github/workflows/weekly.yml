# These suites need the CUDA wheels of torch, which are too large to install for every commit.
name: Weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        suite: [test-cuda, test-recipes]
    steps:
      - uses: actions/checkout@v4
      - name: Free disk space for the wheels
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: sudo env TORCH_CUDA=cpu PIP_NO_CACHE_DIR=1 make ${{ matrix.suite }}
