"""Encoding of well-formed items as `Rows`, with pretrained models or, without any, by built-in rules.

There is one module for each modality. They import none of the signals. Start at `fit_encoder`.
"""

from collections.abc import Sequence

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.encoders.images import ImageEncoder
from hydra_validator.scoring.encoders.speech import SpeechEncoder
from hydra_validator.scoring.encoders.tables import TableEncoder
from hydra_validator.scoring.encoders.texts import TextEncoder

Encoder = ImageEncoder | SpeechEncoder | TableEncoder | TextEncoder


def fit_encoder(view: RowView, models: ScoringModels, reference: Sequence[Item], seed: int) -> Encoder:
    """Return the encoder of one campaign.

    Args:
        view: The scorer's view of the campaign's items.
        models: The campaign's pretrained models, which must suit the view's modality.
        reference: The well-formed reference set, from which the scale of columns and pixels is learned.
        seed: Selects the part of long texts that the language model reads.
    """
    if view.modality == "audio":
        return SpeechEncoder(view, models, reference)
    if view.modality == "text":
        return TextEncoder(view, models, reference, seed)
    if view.modality == "image":
        return ImageEncoder(view, models, reference)
    return TableEncoder(view, reference)
