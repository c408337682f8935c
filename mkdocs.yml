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

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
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
      - examples.md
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
