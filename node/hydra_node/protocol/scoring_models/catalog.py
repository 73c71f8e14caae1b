"""Choose the pretrained models that score a campaign's data, check that they are trusted, and load them.

A model's files are in effect a program: a tokenizer can be random, crash its process or exhaust memory on one word, and
no trial can show that it never does. So validators run only models whose digest they know. Importing this module does
not import torch.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Self

from hydra_node.errors import UnsupportedModelError
from hydra_node.protocol.campaigns.languages import ENGLISH

if TYPE_CHECKING:
    from hydra_node.protocol.scoring_models.models import ImageEmbedder, LanguageModel, SpeechEmbedder, TextEmbedder


FILES = ("config.json", "model.safetensors", "tokenizer.json", "preprocessor_config.json")
IMAGE_ENCODER = "facebook/dinov2-small"
TEXT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
SPEECH_ENCODER = "openai/whisper-tiny"
LANGUAGE_MODEL = "distilbert/distilgpt2"
NONE, MULTILINGUAL = "none", "multilingual"
VARIABLE = "HYDRA_TRUSTED_MODELS"
DEFAULTS = {
    IMAGE_ENCODER: "e2468a2845ff409809474c1ec1d48dd9361972601b95be19ca952a8d829ba199",
    TEXT_ENCODER: "a691c7ed4c489964861a0f4c41cf2586e3e517fefeb1267688f3d96133f9bab8",
    MULTILINGUAL_ENCODER: "20db5b516db964cb4a1590811a34add1a61a0ae808d8642a0ce990964e21e131",
    SPEECH_ENCODER: "54b6b51a105f95a46517c8fb30533a63ead2bc6a8ba26427143acf5806a5cb96",
    LANGUAGE_MODEL: "606b7ace45ac8a7d8035dbf85fc669cca14f758b9d97f18b002583010d8fcffa",
}
"""The SHA-256 digest of each default scoring model's role and files, by model name. Validators trust these digests."""
_MULTILINGUAL_CODES = (
    "ar bg ca cs da de el en es et fa fi fr gl gu he hi hr hu hy id it ja ka ko ku lt lv mk mn mr ms my nl no pl pt ro "
    "ru sk sl sq sr sv th tr uk ur vi zh"
)
MULTILINGUAL_LANGUAGES = frozenset(_MULTILINGUAL_CODES.split())
"""The languages on which the multilingual encoder was trained (Reimers and Gurevych 2020)."""


@dataclass(frozen=True, slots=True)
class ScoringModels:
    """The loaded pretrained models with which a campaign's data is scored.

    Attributes:
        encoder: The model that embeds texts, images or speech, or None if the campaign has none.
        language: The language model that measures whether a text is fluent, or None if the campaign has none.
        is_multilingual: Whether the encoder is `MULTILINGUAL_ENCODER`.
    """

    encoder: ImageEmbedder | SpeechEmbedder | TextEmbedder | None = None
    language: LanguageModel | None = None
    is_multilingual: bool = False  # whether the encoder is MULTILINGUAL_ENCODER

    @classmethod
    def load(cls, files: Mapping[str, Mapping[str, bytes]], modality: str) -> Self:
        """Build a campaign's scoring models from their files.

        Args:
            files: The contents of each model's files, by role ("encoder" or "language") and then by file name.
            modality: The kind of the campaign's data: "text", "image" or "audio".

        Raises:
            UnsupportedModelError: A model's files are incomplete, or do not suit its role.
        """
        if not files:
            return cls()
        from hydra_node.protocol.scoring_models import models

        return cls(
            models.EMBEDDERS[modality](files["encoder"]) if "encoder" in files else None,
            models.LanguageModel(files["language"]) if "language" in files else None,
            _digest("encoder", files.get("encoder", {})) == DEFAULTS[MULTILINGUAL_ENCODER],
        )

    def unreadable(self, languages: Sequence[str]) -> list[str]:
        """Return those of a campaign's `languages` that the text encoder cannot compare with the main language."""
        main, *others = languages
        related = MULTILINGUAL_LANGUAGES if self.is_multilingual and main in MULTILINGUAL_LANGUAGES else frozenset()
        return [code for code in others if code not in related]

    def time_item(self, text_bytes: int) -> float:
        """Measure the seconds that the models need on this machine for the largest item, with `text_bytes` of text.

        Raises:
            UnsupportedModelError: A model cannot be run.
        """
        models = self.encoder, self.language
        return sum(model.time_item(text_bytes) for model in models if model is not None)


def choose(kind: str, encoder: str, language_model: str, languages: Sequence[str] = ()) -> dict[str, str]:
    """Choose a campaign's scoring models, and return the Hugging Face name or the folder of each, by role.

    Args:
        kind: "text", "picture", "audio", or anything else for items that no pretrained model reads.
        encoder: The sponsor's choice of encoder: a model, "multilingual", "none", or "" for the default.
        language_model: The sponsor's choice of language model, or "" for the default, which accompanies any text
            encoder.
        languages: The texts' languages. The default encoder is the multilingual one if it knows more of them.
    """
    default = {"text": TEXT_ENCODER, "picture": IMAGE_ENCODER, "audio": SPEECH_ENCODER}.get(kind, NONE)
    if MULTILINGUAL_LANGUAGES.intersection(languages) - {ENGLISH}:
        default = MULTILINGUAL_ENCODER
    encoder = MULTILINGUAL_ENCODER if encoder == MULTILINGUAL else encoder or default
    language_model = language_model or (LANGUAGE_MODEL if kind == "text" and encoder != NONE else NONE)
    sources = {"encoder": encoder, "language": language_model}
    return {role: source for role, source in sources.items() if source != NONE}


def in_folder(folder: Path) -> dict[str, Path]:
    """Return the paths of those files in a pretrained model's `folder` that scoring needs, by file name."""
    return {name: folder / name for name in FILES if (folder / name).is_file()}


def require_trusted(files: Mapping[str, Mapping[str, bytes]]) -> None:
    """Check that each scoring model is a default one, or that its digest is listed in `HYDRA_TRUSTED_MODELS`.

    Args:
        files: The contents of each model's files, by role and then by file name.

    Raises:
        UnsupportedModelError: A model is not trusted in its role.
    """
    trusted = {*DEFAULTS.values(), *os.environ.get(VARIABLE, "").replace(",", " ").split()}
    for role, contents in files.items():
        digest = _digest(role, contents)
        if digest not in trusted:
            raise UnsupportedModelError(
                f"the campaign's {role} model is not a trusted one",
                remedy=f"the sponsor and the validators must add {digest} to {VARIABLE}",
            )


def _digest(role: str, contents: Mapping[str, bytes]) -> str:
    hashes = " ".join(f"{name}={hashlib.sha256(contents[name]).hexdigest()}" for name in sorted(contents))
    return hashlib.sha256(f"{role} {hashes}".encode()).hexdigest()
