"""With 0.5.0, store and export each NAME.jsonl in the current folder as a dataset, and train three models."""

import importlib
import json
import sys
from functools import partial
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any
from unittest import mock

# The release needs the package onnx, which this one does not install, for nothing but an export's model.onnx.
sys.modules["onnx"] = module_from_spec(ModuleSpec("onnx", None, origin="onnx"))
sys.modules["hydra_node.models.exported.onnx_model"] = mock.Mock()
# It was also written for an earlier PyAV.
av: Any = importlib.import_module("av")
av.open = lambda *file, open_file=av.open, metadata_errors=None, **options: open_file(*file, **options)
# And for an earlier torch, whose private flag it sets while it traces.
compiler: Any = importlib.import_module("torch.compiler")
compiler._is_compiling_flag = False
compiler.is_compiling = lambda: compiler._is_compiling_flag
hydra: Any = importlib.import_module("hydra_node")


def load(name):
    return importlib.import_module(f"hydra_node.{name}")


def store_sealed(client, ipfs):
    """Store what a sealed campaign leaves at its sponsor: two accepted items of three, and the keys of those."""
    column, manifests, sealing = (
        load("datasets.columns").Column,
        load("datasets.campaign_manifest"),
        load("datasets.sealing"),
    )
    columns = (column("text", "text", shape=(40,)), column("labels", "categories", "label", ("x", "y"), (40,)))
    rows = [("first", ["x", "y"]), ("rejected", ["x"]), ("third", ["y"])]
    found = [load("datasets.items").encode(columns, {"text": text, "labels": labels}) for text, labels in rows]
    keys = sealing.Keys.new()
    payload = ipfs.add(sealing.seal(columns, found, keys))
    keyring = load("protocol.campaigns.keyring")
    ring = keyring.KeyRing(load("chain.wallet.secrets").SecretStore(client.session.node_folder / keyring.KEYS_FOLDER))
    ring.add(keyring.KeyRecord(payload, 1, keys.only([0, 2])))
    given = {"payload": payload, "contributor": "0x" + 40 * "1", "submission": 2**32 + 1}
    entry = manifests.ManifestEntry(**given, accepted=(0, 2), scores=(64, 64))
    return str(manifests.save(ipfs, manifests.Manifest(columns=columns, license="MIT", rule="", entries=(entry,))))


def main():
    client = hydra.Client()
    cids = {"sealed": load("roles.participant.datasets").with_peers(client.session, partial(store_sealed, client))}
    for file in sorted(Path().glob("*.jsonl")):
        dataset = client.create_dataset(file)
        dataset.export(file.with_suffix(".parquet"))
        cids[file.stem] = dataset.cid
    for data, model, epochs in (("table.jsonl", "mlp", 30), ("texts.jsonl", "bert", 1), ("speech", "whisper", 1)):
        request = hydra.JobRequest(model=model, data=data, training=hydra.TrainingOptions(epochs=epochs))
        client.train_locally(request, f"{Path(data).stem}-model")
    print(json.dumps(cids))


if __name__ == "__main__":
    main()
