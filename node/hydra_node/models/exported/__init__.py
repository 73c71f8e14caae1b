"""An exported `mlp` or `cnn`, which runs without Hydra. Nothing here imports torch.

Start at `onnx_model`. It turns the checked `weights` into one graph, which begins with the `onnx_features` of the raw
columns. `usage` has the model card's code, which reads files and runs that graph.
"""
