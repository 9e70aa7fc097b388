# Publishes the site on GitHub Pages, when somebody starts this workflow.
# Before the first run, choose "GitHub Actions" as the source in the repository's Settings > Pages.
name: docs

on: workflow_dispatch

permissions: {}

concurrency: pages

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs TORCH=no
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site

  # Only this job can publish, and it runs no code of the project.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    steps:
      - id: deploy
        uses: actions/deploy-pages@v5
