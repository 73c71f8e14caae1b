"""Models of the transformers library: `finetuning` drafts a job for one of the `tasks`, and `rebuilding` exports it."""
