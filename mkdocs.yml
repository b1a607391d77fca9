site_name: Atoll
site_description: Train one PyTorch model on machines that are far apart, unequal and unreliable
site_dir: build/site
exclude_docs: LOG.md
hooks: [tools/site_files.py]
nav:
  - Start: README.md
  - Adopt:
      - Your training loop: JOIN.md
      - Trainer, PEFT, Accelerate, Lightning: HUGGINGFACE.md
      - Several GPUs per learner: RANKS.md
      - API: API.md
  - Run:
      - One machine or many: CLUSTERS.md
      - Across the internet: NETWORKS.md
      - Failures: FAILURES.md
      - Ends and exit statuses: ENDS.md
      - Security: SECURITY.md
  - Watch: WATCH.md
  - Choose settings:
      - Settings: CHOOSING.md
      - What to expect: EXPECT.md
      - Plan speed and cost: PLANNING.md
      - Model quality: QUALITY.md
      - Performance: PERFORMANCE.md
      - Beside other systems: benchmarks/peers/README.md
  - How it works: METHOD.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Protocol: PROTOCOL.md
      - Arithmetic: ARITHMETIC.md
      - Messages: WIRE.md
      - Tape: TAPE.md
      - summary.json: SUMMARY.md
      - Research simulators: RESEARCH.md
  - Contribute:
      - Change and test: CONTRIBUTING.md
      - Simulation: SIMULATION.md
      - Publish a version: RELEASING.md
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
