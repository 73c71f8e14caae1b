"""Small campaigns with tiny transformers, whose weights are random."""

from pathlib import Path

import numpy as np
from PIL import Image

from hydra_node.campaigns.reference import locate_models, read_located
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.items import array_view, make_item, text_view
from tests.support.training.pretrained import save_model
from tests.support.validator.digits_campaign import digits

TEXTS = text_view(100, classes=2)
PHOTOS = array_view((24, 24), classes=10, scale=255)


def save_models(folder: Path) -> Path:
    """Save a text encoder, a language model and an image encoder, in subfolders named after their architectures."""
    for kind in ("bert", "gpt2", "vit"):
        save_model(kind, folder / kind, **({"max_position_embeddings": 256} if kind == "bert" else {}))
    return folder


def random_items(view: RowView, count: int, random: np.random.Generator) -> tuple[Item, ...]:
    """Return enlarged digits, or texts whose class is their most common word."""
    if view.is_picture:
        pixels, labels = digits()
        chosen = random.permutation(len(labels))[:count]
        images = (Image.fromarray((pixels[i].reshape(8, 8) * 15).astype(np.uint8)).resize((24, 24)) for i in chosen)
        return tuple(make_item(view, image, int(labels[i])) for image, i in zip(images, chosen, strict=True))
    words = (["good", "good", "very", "film"], ["bad", "bad", "very", "film"])
    texts = (" ".join(random.choice(words[index % 2], random.integers(8, 16))) for index in range(count))
    return tuple(make_item(view, text, index % 2) for index, text in enumerate(texts))


def score_random_campaign(folder: Path, seed: int) -> CampaignScore:
    """Score two submissions, of photos if `seed` is even and of texts otherwise, with the models in `folder`."""
    view, choice = (TEXTS, (folder / "bert", folder / "gpt2")) if seed % 2 else (PHOTOS, (folder / "vit", ""))
    located = locate_models(view, str(choice[0]), str(choice[1]), lambda _: None)
    models = ScoringModels.load(read_located(located), view.modality)
    found = random_items(view, 110, np.random.default_rng(seed))
    entries = [RevealedSubmission(number, f"0x{number:040x}", found[60 + number :: 2]) for number in (0, 1)]
    return score_campaign(found[:60], entries, view, seed=seed, models=models)
