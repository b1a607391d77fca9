site_name: Atoll
site_description: Train one model on machines that are far apart, unequal and unreliable
site_dir: build/site
hooks: [tools/site_files.py]
nav:  # Pages have no titles here, so that each has only one name: its heading.
  - Start:
      - README.md
      - guide/tutorial.md
      - guide/how-it-works.md
      - reference/support.md
      - reference/glossary.md
  - Train:
      - guide/pretraining.md
      - guide/programs.md
      - guide/hugging-face.md
      - guide/training-loop.md
      - guide/jax.md
      - guide/multi-gpu.md
      - guide/integrations.md
  - Operate:
      - guide/checkpoints.md
      - guide/long-runs.md
      - guide/failures.md
      - guide/monitoring.md
      - guide/configuration.md
  - Machines:
      - guide/scaling.md
      - guide/clusters.md
      - guide/networks.md
      - guide/devices.md
      - guide/idle-machines.md
      - guide/security.md
  - Results:
      - reference/quality.md
      - reference/speed.md
      - reference/gpu.md
      - benchmarks/paper/README.md
      - benchmarks/README.md
  - Reference:
      - reference/command-line.md
      - reference/errors.md
      - reference/api.md
      - reference/recipe.md
      - reference/data.md
      - reference/recovery.md
      - reference/shutdown.md
      - CHANGELOG.md
  - Contribute:
      - CONTRIBUTING.md
      - internals/architecture.md
not_in_nav: |  # Readers reach these through a link on one of the pages above.
  /benchmarks/
  /examples/
  /internals/
  /reference/
  /tests/
  /SECURITY.md
theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.footer, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            heading_level: 3
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            separate_signature: true
            show_signature_annotations: true
            show_labels: false
            show_bases: false
            members_order: source
markdown_extensions:
  - admonition
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # as GitHub does
validation:
  anchors: warn
  omitted_files: warn
