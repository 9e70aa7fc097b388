# Publishes all distributions when a tag such as v0.1.5 is pushed. See docs/internals/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  tests:
    uses: ./.github/workflows/tests.yml
    permissions:
      contents: read

  # Most torchrun jobs are among the slow tests, which no push runs. Only test-release builds the site.
  slow-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        verb: [test-all, test-release]
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # As root, for the jobs in network namespaces. Further servers need conda, which images after 24.04 lack.
      - run: sudo git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: sudo env "PATH=$PATH:$CONDA/bin" make ${{ matrix.verb }} ARGS=--require-needs

  build:
    runs-on: ubuntu-24.04
    permissions:
      contents: read
    outputs:
      projects: ${{ steps.list.outputs.projects }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make dist REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - name: Check that each distribution has the version of the tag, and list them
        id: list
        run: |
          projects=
          for folder in rdzv_core plugins/rdzv_*; do
            ls "dist/${folder##*/}-${GITHUB_REF_NAME#v}.tar.gz"
            projects="$projects,\"${folder##*/}\""
          done
          echo "projects=[${projects#,}]" >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/

  # Only this job can publish, and it runs no code of the project.
  publish:
    needs: [tests, slow-tests, build]
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        project: ${{ fromJSON(needs.build.outputs.projects) }}
    environment: ${{ matrix.project }}
    permissions:
      id-token: write # the index trusts this workflow's identity, so no secret is stored
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: all/
      - run: mkdir dist && mv all/"$PROJECT"-* dist/
        env:
          PROJECT: ${{ matrix.project }}
      - uses: pypa/gh-action-pypi-publish@release/v1
