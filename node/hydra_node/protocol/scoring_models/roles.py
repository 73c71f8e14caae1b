"""The pretrained models of one campaign. Importing this module does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from hydra_node.protocol.scoring_models.models import ImageEncoder, LanguageModel, SafetyModel, TextEncoder


@dataclass(frozen=True, slots=True)
class Models:
    """The models by role; None where a campaign has none."""

    encoder: ImageEncoder | TextEncoder | None = None
    language: LanguageModel | None = None
    safety: SafetyModel | None = None

    @classmethod
    def load(cls, files: Mapping[str, Mapping[str, bytes]], modality: str) -> Self:
        """Build the models from the contents of their files, by role. Raises UnsupportedModelError."""
        if not files:
            return cls()
        from hydra_node.protocol.scoring_models import models

        encoder = models.TextEncoder if modality == "text" else models.ImageEncoder
        return cls(
            encoder(files["encoder"]) if "encoder" in files else None,
            models.LanguageModel(files["language"]) if "language" in files else None,
            models.SafetyModel(files["safety"]) if "safety" in files else None,
        )

    def time_item(self, text_bytes: int) -> float:
        """Run each model on the largest possible item, and return the seconds. Raises UnsupportedModelError."""
        models = self.encoder, self.language, self.safety
        return sum(model.time_item(text_bytes) for model in models if model is not None)
