"""The task of the built-in model families and plug-ins, which take fixed-shape features."""

import json
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors.torch import save
from torch import nn

from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.features import feature_shape, to_features
from hydra_node.training.config.model_config import GptSpec
from hydra_node.training.data.samples import Samples, check_feature_count, for_spec
from hydra_node.training.models import factory
from hydra_node.training.tasks.base import InvalidWeightsError, Loss, Task, cross_entropy, next_token_loss

WEIGHTS_FILE = "model.safetensors"


class BuiltinTask(Task):
    """Classification if the model returns (N, classes) logits, language modeling if it returns (N, length, classes)."""

    @property
    def targets_per_sample(self) -> float:
        return max(1, self.spec.shape[0] - 1) if isinstance(self.spec.model, GptSpec) else 1

    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        check_feature_count(self.spec, feature_shape(columns))  # before padding to an untrusted size
        return for_spec(self.spec, *to_features(columns, rows))

    def loss(self, module: nn.Module, features: torch.Tensor, labels: torch.Tensor) -> Loss:
        logits = module(features)
        return next_token_loss(logits, features.long()) if logits.dim() == 3 else cross_entropy(logits, labels)

    def export(self, module: nn.Module, folder: Path) -> None:
        tensors = {name: tensor.contiguous().clone() for name, tensor in module.state_dict().items()}
        metadata = json.dumps({"spec": self.spec.model_dump(mode="json")}, sort_keys=True)
        (folder / WEIGHTS_FILE).write_bytes(save(tensors, metadata={"hydra": metadata}))

    def _build(self) -> nn.Module:
        module = factory.build(self.spec)
        if self.files or self.spec.weights:
            try:
                module.load_state_dict(self._state_dict())
            except RuntimeError as error:
                reason = " ".join(str(error).split())[:400]
                raise InvalidWeightsError(f"the initial weights do not match the model: {reason}") from error
        return module
