"""The files and the code that let an exported model run without Hydra.

Start at `prediction_code`, which assembles the Python code that the model card shows. `script` wraps the same code in
the export's `predict.py`. Some modules are copied into that code word for word, so they import nothing from Hydra:
`small_model` runs an `mlp`, a `cnn` or a table's baseline in NumPy, `recognizer` transcribes with Whisper, and
`chatting` talks to a language model.

`weights` validates and describes an exported `mlp` or `cnn`. `baseline_model` stores the baseline, the cheap
scikit-learn model that is exported if training does not beat it. `data_terms` records the training data's licenses.
`onnx_model` also writes a small model for ONNX Runtime, with `onnx_features` and `onnx_graph`.
"""
