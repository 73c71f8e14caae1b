"""What transformers models can learn. Each task is a `base.Preprocessor`, which a member of `recipe.Task` names.

Start with `labeling.TextClassification`. Tasks may import `draft`, `base_model` and the sponsor's layers below them.
"""
