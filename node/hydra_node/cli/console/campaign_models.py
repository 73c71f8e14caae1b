"""The options that choose a campaign's pretrained models and wanted groups."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from hydra_node.protocol.campaigns.policy import ItemSchema
    from hydra_node.protocol.scoring_models.roles import Models

EncoderOption = Annotated[
    str,
    typer.Option(
        "--encoder",
        metavar="MODEL",
        help="Hub name or folder of the model that compares items, multilingual, or none. Default: DINOv2 or MiniLM.",
    ),
]
LanguageModelOption = Annotated[
    str,
    typer.Option(
        "--language-model",
        metavar="MODEL",
        help="GPT-2 model that recognizes word salad, or none. Default: distilgpt2, which knows English best.",
    ),
]
CivilOption = Annotated[
    bool,
    typer.Option(
        "--civil",
        help="Reject English hate speech with Flan-T5-large (3 GB, a second per sentence). On a templated test "
        "(AUROC 0.85) it refused 72% of plain hate and none of 140 statements of identity, but also 6 of 30 texts "
        "against hate and 11 of 40 harmless ones in dialect. A disclaimer defeats it.",
    ),
]
WantOption = Annotated[
    list[str] | None,
    typer.Option(
        "--want",
        metavar="GROUP",
        help='Group to count and pay more for, such as "Older women: sex=Female,age>65 +50%". Conditions name a '
        "column, class, brightness, grayscale, words or mentions. The title and the rate are optional. Repeatable.",
    ),
]


def locate_models(
    schema: ItemSchema, encoder: str, language_model: str, note: Callable[[str], None], *, civil: bool = False
) -> dict[str, tuple[str, dict[str, Path]]]:
    """Download the chosen models if necessary, and return the name and the files of each, by role.

    Raises:
        InvalidPolicyError: The items have a form that no pretrained model reads.
        UnsupportedModelError: A model does not exist.
    """
    from hydra_node.protocol.campaigns.policy import check_roles
    from hydra_node.protocol.scoring_models import files

    chosen = files.choose("picture" if schema.is_picture else schema.modality, encoder, language_model, civil=civil)
    check_roles(schema, chosen)
    if encoder == files.MULTILINGUAL and not language_model:
        note("WARNING: the default --language-model knows English; in other languages it lets most word salad pass")
    found = {}
    for role, source in chosen.items():
        from hydra_node.roles.sponsor.base_model import locate

        folder, origin = locate(source, note)
        found[role] = origin["model"], files.in_folder(folder)
    return found


def read_located(located: Mapping[str, tuple[str, Mapping[str, Path]]]) -> dict[str, dict[str, bytes]]:
    """Return the contents of the files that `locate_models` found, by role and name."""
    return {role: {name: path.read_bytes() for name, path in paths.items()} for role, (_, paths) in located.items()}


def load_located(located: Mapping[str, tuple[str, Mapping[str, Path]]], schema: ItemSchema) -> Models:
    """Build the models that `locate_models` found. Raises UnsupportedModelError."""
    from hydra_node.protocol.scoring_models.roles import Models

    return Models.load(read_located(located), schema.modality)
