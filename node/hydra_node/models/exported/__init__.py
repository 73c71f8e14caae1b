"""What lets an exported model run without Hydra. Nothing here imports torch.

For an `mlp` or `cnn`, `onnx_model` turns the checked `weights` into one graph, which begins with the `onnx_features` of
the raw columns. `usage` has the model card's code, which reads files and runs that graph. `transformers_usage` has that
of a pretrained model, and `script` runs either from a shell. If a `free_model` beats the trained one, the export holds
that instead, with the code from `free_usage`.
"""
