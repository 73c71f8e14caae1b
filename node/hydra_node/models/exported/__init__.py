"""What lets an exported model run without Hydra. Nothing here imports torch.

For an `mlp` or `cnn`, `usage` describes the checked `weights` and their columns, and `small_model` is the model card's
code, which reads files and computes the network with NumPy. `transformers_usage` has the code for a pretrained model,
and `script` runs either from a shell. If a `baseline_model` beats the trained one, the export holds that instead,
with the code from `baseline_usage`.
"""
