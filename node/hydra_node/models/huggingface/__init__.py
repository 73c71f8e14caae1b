"""Models of the transformers library.

Start with `finetuning.draft`, which turns a `base_model` and the rows of one of the `tasks` into the draft of a job.
An export takes its weights from `rebuilding`, and its tokenizer from `processor_files`.
"""
