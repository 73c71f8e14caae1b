site_name: Hydra
site_description: Train a model together with people you do not have to trust
docs_dir: docs
site_dir: build/site
theme:
  name: material
  font: false  # nothing is loaded from elsewhere
  features: [navigation.sections, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
markdown_extensions: [admonition, toc, tables, fenced_code]
validation:
  nav: { omitted_files: ignore }
nav:
  - Hydra: index.md
  - Begin:
      - Five minutes with Hydra: tutorials/quickstart.md
      - By hand: tutorials/walkthrough.md
      - Questions: how-to/faq.md
  - Take part:
      - I have data: how-to/contribute-data.md
      - I have a machine: how-to/run-a-trainer.md
      - I want a model: how-to/sponsor-a-job.md
      - I want to validate: how-to/run-a-validator.md
      - The dashboard: how-to/dashboard.md
      - Two machines: how-to/lan.md
      - Other chains, other stores: how-to/other-chains.md
      - Configuration: reference/configuration.md
  - How it works:
      - Architecture: explanation/architecture.md
      - Contracts: reference/contracts.md
      - The chain: explanation/chain.md
      - Storage: explanation/storage.md
      - Peers: explanation/p2p.md
      - All-Reduce: explanation/allreduce.md
      - Batch shares: explanation/batching.md
      - Training jobs: reference/training.md
      - Scores: explanation/scoring.md
      - Audits: explanation/audit.md
      - Who may lie: explanation/threat-model.md
      - Gas: reference/gas.md
      - How far it goes: explanation/scalability.md
      - What was aimed at: reference/targets.md
      - Benchmarks: reference/benchmarks.md
