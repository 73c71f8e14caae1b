"""Encode a campaign's well-formed items as `Rows` of integer features, with pretrained models or by built-in rules.

There is one module for each kind of data: `images`, `speech`, `tables` and `texts`. They import none of the checks that
use the features. Start at `fit_encoder`, which chooses among them.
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
    """Return the encoder that turns a campaign's items into features, fitted on the campaign's reference set.

    Args:
        view: Reads the content and the label of the campaign's items, and says what kind of data they are.
        models: The campaign's pretrained models, which must suit that kind of data.
        reference: The sponsor's well-formed examples, from which the scale of columns and pixels is learned.
        seed: Selects the part of long texts that the language model reads.
    """
    if view.modality == "audio":
        return SpeechEncoder(view, models, reference)
    if view.modality == "text":
        return TextEncoder(view, models, reference, seed)
    if view.modality == "image":
        return ImageEncoder(view, models, reference)
    return TableEncoder(view, reference)
