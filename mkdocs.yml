site_name: Hydra
site_description: Decentralized training on untrusted machines and data
docs_dir: docs
site_dir: build/site
use_directory_urls: false  # links work when the site is opened from disk
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
hooks: [scripts/mkdocs_hooks.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [node, validator]
          options:
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
markdown_extensions:
  - admonition
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:  # the theme loads Mermaid from a CDN
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
validation:
  nav: { omitted_files: warn }
  links: { anchors: warn }
nav:
  - Home: index.md
  - tutorials/quickstart.md
  - On this machine:
      - how-to/install.md
      - how-to/train-locally.md
      - how-to/fine-tune.md
      - how-to/preferences.md
      - how-to/archive.md
      - how-to/evaluate.md
      - how-to/python.md
  - With a group:
      - how-to/organize.md
      - how-to/host.md
      - how-to/keep-data-safe.md
      - how-to/join-and-leave.md
      - how-to/volunteer.md
      - how-to/sponsor-a-job.md
      - how-to/collect-data.md
      - how-to/judge-answers.md
      - how-to/contribute-data.md
      - how-to/review.md
      - how-to/compute-on-a-phone.md
      - how-to/pytorch-loop.md
      - how-to/troubleshooting.md
  - On a public chain:
      - how-to/testnet.md
      - how-to/run-a-validator.md
      - how-to/run-a-gateway.md
      - how-to/run-a-node.md
  - Tutorials:
      - tutorials/fairer-model.md
      - tutorials/speech.md
  - Reference:
      - reference/cli.md
      - reference/api.md
      - reference/configuration.md
      - reference/job-file.md
      - reference/data-formats.md
      - reference/limits.md
      - reference/models.md
      - reference/training.md
      - Benchmarks: reference/benchmarks.md
      - reference/glossary.md
  - How it works:
      - explanation/planning.md
      - explanation/speech.md
      - explanation/training.md
      - explanation/exact.md
      - Data scoring: explanation/scoring.md
      - Audits: explanation/audit.md
      - protocol.md
      - Threat model: explanation/threat-model.md
  - For contributors:
      - explanation/architecture.md
      - explanation/allreduce.md
      - explanation/batching.md
      - explanation/gpus.md
      - explanation/sandbox.md
      - reference/arithmetic.md
      - explanation/p2p.md
      - explanation/storage.md
      - explanation/hosted-networks.md
      - explanation/chain.md
      - Contracts: reference/contracts.md
      - Gas costs: reference/gas.md
      - reference/tried.md
