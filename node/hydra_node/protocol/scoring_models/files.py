"""The files of a campaign's pretrained models: which to use by default, and how to find them."""

from pathlib import Path

FILES = ("config.json", "model.safetensors", "tokenizer.json", "preprocessor_config.json")
IMAGE_ENCODER = "facebook/dinov2-small"
TEXT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
LANGUAGE_MODEL = "distilbert/distilgpt2"
SAFETY_MODEL = "google/flan-t5-large"
NONE, MULTILINGUAL = "none", "multilingual"


def choose(kind: str, encoder: str, language_model: str, *, civil: bool = False) -> dict[str, str]:
    """Return the hub names or folders of a campaign's models by role.

    Args:
        kind: "text", "picture", or anything else for items that no pretrained model reads.
        encoder: The sponsor's choice: a model, "multilingual", "none", or "" for the default.
        language_model: Likewise. The default accompanies any text encoder.
        civil: Whether to refuse hate speech.
    """
    default = {"text": TEXT_ENCODER, "picture": IMAGE_ENCODER}.get(kind, NONE)
    encoder = MULTILINGUAL_ENCODER if encoder == MULTILINGUAL else encoder or default
    language_model = language_model or (LANGUAGE_MODEL if kind == "text" and encoder != NONE else NONE)
    sources = {"encoder": encoder, "language": language_model, "safety": SAFETY_MODEL if civil else NONE}
    return {role: source for role, source in sources.items() if source != NONE}


def in_folder(folder: Path) -> dict[str, Path]:
    """Return the files of a model that scoring reads, by name."""
    return {name: folder / name for name in FILES if (folder / name).is_file()}
