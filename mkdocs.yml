site_name: Atoll
site_description: Train one model on machines that are far apart, unequal and unreliable
site_dir: build/site
hooks: [tools/site_files.py]
nav:
  - Start: README.md
  - Adopt:
      - Pretrain across sites: guide/pretraining.md
      - The pretraining example: examples/pretraining/README.md
      - The example of a loop: examples/language_model/README.md
      - Megatron, MaxText and other programs: guide/programs.md
      - Add your training program: guide/integrations.md
      - Your training loop: guide/training-loop.md
      - TRL, Trainer, Lightning, Accelerate: guide/hugging-face.md
      - Several GPUs per learner: guide/multi-gpu.md
      - GPUs, TPUs and other devices: guide/devices.md
      - JAX: guide/jax.md
      - API: reference/api.md
      - API for integrations: reference/plugin.md
  - Run:
      - One machine or many: guide/clusters.md
      - Lend an idle machine: guide/idle-machines.md
      - Across the internet: guide/networks.md
      - Change, branch and upgrade a run: guide/long-runs.md
      - Failures: guide/failures.md
      - Command line: reference/command-line.md
      - Ends and exit statuses: reference/shutdown.md
      - Security: guide/security.md
  - Watch: guide/monitoring.md
  - Choose settings:
      - Settings: guide/configuration.md
      - What to expect: guide/scaling.md
      - Model quality: reference/quality.md
      - The paper's experiments: reference/paper.md
      - Performance: reference/performance.md
      - Four sites, beside torchft: benchmarks/faults/peers/README.md
      - Benchmarks: benchmarks/README.md
      - All trials of quality: benchmarks/trials.md
      - All measurements: benchmarks/measurements.md
  - Changes: CHANGELOG.md
  - How it works: guide/how-it-works.md
  - Internals:
      - Architecture: internals/architecture.md
      - Design decisions: internals/design-decisions.md
      - Protocol invariants: internals/protocol.md
      - Tuning policy: internals/tuning.md
      - Arithmetic: internals/numerics.md
      - Messages: internals/wire-format.md
      - Tape: internals/tape.md
      - summary.json: reference/summary-json.md
  - Contribute:
      - Change and test: CONTRIBUTING.md
      - Find a test: tests/README.md
      - Simulation: internals/simulation.md
      - Report a vulnerability: SECURITY.md
      - Publish a version: internals/releasing.md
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
