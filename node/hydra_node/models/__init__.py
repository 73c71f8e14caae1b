"""A model and its data to a program that trainers run, and back. Nothing here knows of a chain or of peers.

Start at `compiler`. Every kind of model is first reduced to a `draft`: by `huggingface`, `builtin` or `custom`, with
the sponsor's `options` and default `hyperparameters`. `packaging` traces the draft in the shapes from `buckets`,
`memory_plan` fits it into the trainers' memory, and `gradient_check` compares it with PyTorch. After training, `saving`
follows the program's `recipe` to rebuild the model. `exported` has the code that runs it without Hydra.
"""
