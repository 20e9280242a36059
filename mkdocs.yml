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
  - Start:
      - quickstart.md
      - pipeline.md
      - data.md
      - megatron.md
      - faults.md
      - reports.md
      - recovery.md
      - dvfs.md
      - continual.md
  - Your own loop:
      - loop.md
      - sharded.md
      - repository/examples/README.md
  - Frameworks:
      - transformers.md
      - accelerate.md
      - lightning.md
      - differences.md
      - unedited.md
      - fsdp.md
  - Operate:
      - running.md
      - checkpoints.md
      - steering.md
      - devices.md
      - monitoring.md
      - troubleshooting.md
  - Understand:
      - replacements.md
      - guarantees.md
      - benchmarks.md
  - Reference:
      - api.md
      - commands.md
      - settings.md
      - events.md
      - scenarios.md
      - compatibility.md
      - patches.md
  - Develop:
      - repository/CONTRIBUTING.md
      - architecture.md
      - repository/tests/README.md
