# `make docs`. Paths are those of the repository: see scripts/docs_site.py.
site_name: rdzv-core
site_description: Rendezvous for distributed PyTorch training
site_dir: build/site
use_directory_urls: false
hooks: [scripts/docs_site.py, scripts/docs_reference.py]
extra_css: [docs/site.css]

theme:
  name: material
  font: false # it would be fetched from another host
  features: [navigation.tabs, navigation.sections, navigation.footer, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [., plugins/builtin, plugins/*/src]
          options:
            allow_inspection: false # reads the sources, so it needs neither torch nor a trainer
            docstring_section_style: list
            extensions: ["scripts/docs_reference.py:Tidy"]
            filters: public
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            preload_modules: [rdzv_command, rdzv_engine, rdzv_launcher]
            separate_signature: true
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences:
      relaxed_headers: true
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc: { permalink: true }

validation:
  absolute_links: warn
  anchors: warn
  omitted_files: info
  unrecognized_links: warn

not_in_nav: |
  /docs/decisions/
  /examples/

nav:
  - Start:
      - All pages: docs/README.md
      - Overview: README.md
      - docs/first-job.md
      - docs/resumable.md
      - Drill your script: plugins/rdzv_drill/README.md
      - docs/concepts.md
      - docs/install.md
      - docs/from-torch.md
  - Guides:
      - Launch jobs:
          - docs/torchrun.md
          - docs/slurm.md
          - docs/kubernetes.md
          - docs/launchers.md
          - docs/python.md
          - examples/two_nodes.md
      - Survive faults:
          - docs/restarts.md
          - docs/preemption.md
          - docs/hangs.md
          - docs/bad-hosts.md
          - docs/faster-restarts.md
      - Run a cluster:
          - docs/scale.md
          - docs/network.md
          - docs/slow-stores.md
          - docs/gpus.md
          - SECURITY.md
          - docs/compatibility.md
  - docs/troubleshooting.md
  - Reference:
      - docs/options.md
      - docs/command.md
      - docs/exit-statuses.md
      - docs/errors.md
      - docs/performance.md
      - CHANGELOG.md
      - Plugins:
          - plugins/rdzv_folder/README.md
          - plugins/rdzv_redis/README.md
          - plugins/rdzv_etcd/README.md
          - plugins/rdzv_k8s/README.md
          - plugins/rdzv_c10d/README.md
          - plugins/rdzv_warm/README.md
          - plugins/rdzv_health/README.md
          - plugins/rdzv_dashboard/README.md
          - plugins/rdzv_otel/README.md
          - plugins/rdzv_testing/README.md
  - API:
      - docs/reference/README.md
      - docs/reference/implementations.md
      - docs/reference/backends.md
      - docs/reference/kit.md
      - docs/reference/hooks.md
      - docs/reference/worker.md
      - docs/reference/tools.md
  - Extend:
      - docs/write-a-backend.md
      - docs/hooks.md
  - Internals:
      - docs/inside-torch.md
      - docs/protocol.md
      - docs/wire.md
      - docs/simulator.md
      - docs/decisions/README.md
      - CONTRIBUTING.md
      - benchmarks/README.md
      - docs/releasing.md
