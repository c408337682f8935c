site_name: GradientMail
site_description: Finish a training sooner, on machines that share only ssh, a bucket or a directory.
docs_dir: docs
site_dir: build/site
use_directory_urls: false
strict: true

theme:
  name: material
  font: false  # loads nothing from other servers
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light mode}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - search.suggest
    - toc.follow

extra:
  generator: false

hooks: [docs/site_hooks.py]

plugins:
  - offline  # the search works without a server, too
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [core, .]
          options:
            docstring_section_style: list
            filters: ["!^_", "!^on_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: false

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.inlinehilite
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - tables
  - toc: {permalink: true}

exclude_docs: |
  /*.py
  __pycache__/
  results/*.json

validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}
  nav: {omitted_files: warn}

nav:
  - Home: index.md
  - Get started:
      - get-started.md
      - install.md
      - concepts.md
      - differences.md
      - compare.md
      - results.md
      - Tutorials:
          - tutorials/index.md
          - tutorials/lightning_text.md
          - tutorials/hf_text.md
          - tutorials/hf_sft_lora.md
          - tutorials/mlx_text.md
          - tutorials/plain_loop.md
  - Trainers:
      - lightning.md
      - huggingface.md
      - mlx.md
      - run.md
      - accelerate.md
      - loops.md
  - Guides:
      - Machines:
          - hosts.md
          - how-to/spot-machines.md
          - how-to/launch.md
          - stores.md
          - how-to/cost.md
          - security.md
          - devices.md
      - Training:
          - how-to/data.md
          - how-to/evaluation.md
          - contract.md
          - trainings.md
          - how-to/monitoring.md
          - how-to/export.md
          - troubleshooting.md
      - Other modes:
          - other-modes/separate-steps.md
          - other-modes/presets.md
  - Reference:
      - reference/api.md
      - reference/command-line.md
      - reference/environment.md
      - events.md
      - reference/messages.md
      - reference/special-cases.md
      - reference/same-model.md
      - reference/patches.md
      - reference/limits.md
      - reference/public.md
      - glossary.md
  - Project:
      - architecture.md
      - job-rules.md
      - Protocol:
          - protocol.md
          - job-protocol.md
          - protocol/data.md
          - protocol/evaluations.md
          - protocol/kept-models.md
          - protocol/faulty-machines.md
          - protocol/older-jobs.md
      - simulator.md
      - contributing.md
      - changelog.md
