# `make docs` builds the manual into build/site. Every page of docs/ needs a line in `nav`.
site_name: ElasWave
site_description: Fault-tolerant, elastic training for PyTorch
site_dir: build/site
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [docs/site_hooks.py]
extra_css: [site.css]
exclude_docs: |
  site_hooks.py
  __pycache__/
plugins:
  - search:
      separator: '[\s\-\.,:()\[\]"`/=]+'

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # the anchors that code hosts give to headings
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

nav:
  - Home: index.md
  - Tutorial:
      - tutorial.md
      - from_ddp.md
      - repository/examples/README.md
  - How-to:
      - Frameworks:
          - transformers.md
          - accelerate.md
          - lightning.md
          - deepspeed.md
          - torchtitan.md
          - automodel.md
          - reinforcement.md
          - unedited.md
      - Your own loop:
          - loop.md
          - loop_forms.md
          - data.md
          - optimizers.md
          - sharded.md
          - snapshots.md
          - pipeline.md
          - model.md
          - huggingface.md
          - continual.md
      - Running jobs:
          - starting.md
          - stopping.md
          - clusters.md
          - devices.md
          - doctor.md
          - monitoring.md
          - troubleshooting.md
          - stuck.md
          - faults.md
          - planning.md
          - scale.md
          - releases.md
      - Developing:
          - extending.md
          - repository/CONTRIBUTING.md
          - repository/tests/README.md
  - Explanation:
      - recovery.md
      - new_workers.md
      - main_worker.md
      - around_training.md
      - collectives.md
      - ranks.md
      - parity.md
      - wrong_results.md
      - clocks.md
      - guarantees.md
      - security.md
      - benchmarks.md
      - comparison.md
      - architecture.md
  - Reference:
      - api.md
      - loop_rules.md
      - sharded_rules.md
      - trainer_rules.md
      - restart_rules.md
      - replay_rules.md
      - checkpoint_rules.md
      - commands.md
      - settings.md
      - environment.md
      - events.md
      - scenarios.md
      - patches.md
      - glossary.md
