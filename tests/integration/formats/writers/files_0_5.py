"""With 0.5.0, store and export each NAME.jsonl in the current folder as a dataset, and train two models."""

import importlib
import json
import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any
from unittest import mock

# The release needs the package onnx, which this one does not install, for nothing but an export's model.onnx.
sys.modules["onnx"] = module_from_spec(ModuleSpec("onnx", None, origin="onnx"))
sys.modules["hydra_node.models.exported.onnx_model"] = mock.Mock()
hydra: Any = importlib.import_module("hydra_node")


def main():
    client, cids = hydra.Client(), {}
    for file in sorted(Path().glob("*.jsonl")):
        dataset = client.create_dataset(file)
        dataset.export(file.with_suffix(".parquet"))
        cids[file.stem] = dataset.cid
    for name, model, epochs in (("table", "mlp", 30), ("texts", "bert", 1)):
        request = hydra.JobRequest(model=model, data=f"{name}.jsonl", training=hydra.TrainingOptions(epochs=epochs))
        client.train_locally(request, f"{name}-model")
    print(json.dumps(cids))


if __name__ == "__main__":
    main()
