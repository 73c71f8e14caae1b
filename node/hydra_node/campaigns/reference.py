"""Choose the models that score a campaign's submissions, and advise the sponsor about its reference set.

The *reference set* is the sponsor's clean examples. Validators compare each submitted item with it, so what it lacks
cannot be checked.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from hydra_node.campaigns.request import CampaignRequest
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import no_effect_error
from hydra_node.datasets.items import Item
from hydra_node.models.options import Note
from hydra_node.protocol.campaigns.coverage import count_reference, distinct_items
from hydra_node.protocol.campaigns.languages import check_codes
from hydra_node.protocol.campaigns.policy import ADVISED_REFERENCE, MIN_REFERENCE, InvalidPolicyError, check_model_roles
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.unchecked_cases import (
    MIN_RECORDINGS_PER_CLASS,
    UNCHECKED_PERCENT,
    UncheckedCases,
    is_reference_too_small,
    transcript_classes,
    transcript_of,
)
from hydra_node.protocol.campaigns.wanted_groups import WantedGroup
from hydra_node.protocol.scoring_models import catalog
from hydra_node.system.terminal import pluralize

BLIND_SPOTS = {
    "tabular": "whether a plausible row is true, or really comes from the group that it names",
    "text": "whether a text or its label is true, or whether a language model wrote it",
    "image": "whether a photo is the contributor's own or was generated, or whether an unusual one has the right label",
    "audio": "whose voice a recording holds, whether it was generated, or whether it is in the right language",
}
"""The main things that validators cannot tell about an item, for each kind of data."""
_COMMON_CLASS = 10
"""Beside a class with so many examples, one with a single example is probably a typing error."""


def plan_checks(
    note: Note, view: RowView, reference: Sequence[Item], options: CampaignRequest
) -> tuple[tuple[str, ...], dict[str, tuple[str, dict[str, Path]]]]:
    """Decide which languages a new campaign accepts and which pretrained models score it, and say what stays unchecked.

    Returns:
        The accepted language codes, and the models as `locate_models` returns them. Both are empty if contributors
        answer the sponsor's prompts, and `reference` has too few example answers to compare with. That does not apply
        to a speech campaign, because the quality of a recording is measured without examples.
    """
    is_unjudged = bool(options.prompts) and is_reference_too_small(view, reference)
    # The encoder only tells whether a recording says its sentence, and judges are compared with each other.
    if view.has_free_speech or view.has_judgments:
        return tuple(options.languages), {}
    if view.modality == "audio":
        located = locate_models(view, options.encoder, options.language_model, note)
        if is_unjudged:
            note("a recording is paid even if it has the wrong words, so review the recordings before you use them")
        else:
            note_unchecked(note, view, reference, ())
            _note_transcripts(note, list(transcript_classes(view, reference)) if located else [])
        return tuple(options.languages), located
    if is_unjudged:
        note(f"WARNING: with fewer than {MIN_REFERENCE} answered examples, every answer is paid unchecked, even noise")
        return (), {}
    languages = note_unchecked(note, view, reference, options.languages).languages
    return languages, locate_models(view, options.encoder, options.language_model, note, languages)


def locate_models(
    view: RowView, encoder: str, language_model: str, note: Note, languages: Sequence[str] = ()
) -> dict[str, tuple[str, dict[str, Path]]]:
    """Download the pretrained models with which validators will score a campaign's items, unless they are cached.

    `encoder` and `language_model` are the sponsor's choices, in which "" selects the default for the columns in `view`.

    Returns:
        For each role, such as "encoder", the model's name and the paths of its files by file name.

    Raises:
        InvalidPolicyError: The items have a form that no pretrained model reads.
        UnsupportedModelError: A model does not exist.
    """
    chosen = catalog.choose("picture" if view.is_picture else view.modality, encoder, language_model, languages)
    check_model_roles(view, chosen)
    found = {}
    for role, source in chosen.items():
        from hydra_node.models.huggingface.base_model import locate

        folder, origin = locate(source, note)
        found[role] = origin["model"], catalog.in_folder(folder)
    return found


def read_located(located: Mapping[str, tuple[str, Mapping[str, Path]]]) -> dict[str, dict[str, bytes]]:
    """Read the files of the scoring models that `locate_models` has found, and return their bytes by role and name."""
    return {role: {name: path.read_bytes() for name, path in paths.items()} for role, (_, paths) in located.items()}


def note_unchecked(note: Note, view: RowView, reference: Sequence[Item], declared: Sequence[str]) -> UncheckedCases:
    """Tell the sponsor, through `note`, which columns, classes and languages validators will accept without a check.

    Returns:
        The classes, languages and system prompts that decide which items are unchecked, given the sponsor's examples in
        `reference`.

    Raises:
        HydraError: One of the further languages that the sponsor has `declared` is unknown, or the items are not texts.
    """
    if declared and view.modality != "text":
        raise no_effect_error("--language", "texts or speech")
    check_codes(declared)
    abstention = UncheckedCases.of(view, reference, declared)
    rare = [name for label, name in enumerate(view.class_names) if label in abstention.rare_classes]
    further = abstention.languages[1:]
    if abstention.languages:
        note(f"languages: {', '.join(abstention.languages)}; to accept another, pass --language")
    if rare:
        note(f"classes with too few examples to be checked: {abbreviate(rare, 30)}")
    counts = Counter(map(view.label, reference))
    lone = [name for label, name in enumerate(view.class_names) if counts[label] == 1]
    if lone and max(counts.values()) >= _COMMON_CLASS:
        note(f"WARNING: only one example has the class {abbreviate(lone, 30)}; if it is misspelled, correct the file")
    if further:
        note(f"languages that cannot be fully checked: {', '.join(further)}")
    if view.unchecked_columns:
        note(f"columns that validators cannot check: {abbreviate([each.name for each in view.unchecked_columns])}")
    if rare or further or view.unchecked_columns:
        note(f"  such items are accepted unchecked; strangers get at most {UNCHECKED_PERCENT}% of the reward for them")
    return abstention


def has_unchecked_transcripts(view: RowView, reference: Sequence[Item], *, has_encoder: bool) -> bool:
    """Return whether a campaign collects speech, and at least half of its examples' transcripts are uncheckable.

    Validators can check that a recording matches its transcript only if the campaign has a speech encoder
    (`has_encoder`), and several of the sponsor's examples in `reference` have that same transcript.
    """
    if view.modality != "audio":
        return False
    checked = transcript_classes(view, reference) if has_encoder else {}
    return 2 * sum(transcript_of(view, item) in checked for item in reference) <= len(reference)


def _note_transcripts(note: Note, checked: Sequence[str]) -> None:
    """Say which transcripts validators can check."""
    if checked:
        note(f"transcripts that validators can check: {abbreviate(checked, 30)}")
    subject = "any other transcript" if checked else "a transcript"
    needed = f"an encoder and {MIN_RECORDINGS_PER_CLASS} recordings of it in the reference set"
    note(f"pay does not depend on whether {subject} matches its recording, since that check takes {needed}")
    note(f"  such items are accepted unchecked; strangers get at most {UNCHECKED_PERCENT}% of the reward for them")


def note_duplicates(note: Note, view: RowView, reference: Sequence[Item]) -> None:
    """Tell the sponsor if its examples contain duplicates, since scoring uses only the distinct ones."""
    count = len(distinct_items(view, reference))
    if count < len(reference):
        duplicates = pluralize(len(reference) - count, "duplicate")
        note(f"the reference set has {duplicates}; scoring uses its {pluralize(count, 'distinct item')}")


def check_size(note: Note, view: RowView, reference: Sequence[Item], *, has_prompts: bool = False) -> None:
    """Check that a campaign's reference set has enough distinct examples, and warn through `note` if it has few.

    Raises:
        InvalidPolicyError: There are too few examples to judge submissions by. A campaign that `has_prompts` may have
            fewer, since its prompts already say what is wanted.
    """
    count = len(distinct_items(view, reference))
    size = f"the reference set has only {count} items that differ"
    if count < MIN_REFERENCE and has_prompts:
        return  # `plan_checks` has warned
    if count < MIN_REFERENCE:
        raise InvalidPolicyError(size, expected=f"at least {MIN_REFERENCE}, and better {ADVISED_REFERENCE} or more")
    if count < ADVISED_REFERENCE:
        note(f"WARNING: {size}; with fewer than {ADVISED_REFERENCE}, bad items are harder to recognize")


def note_wants(note: Note, view: RowView, wants: Sequence[WantedGroup], reference: Sequence[Item]) -> None:
    """Tell the sponsor how each group that it asks for with `--want` was understood, and what bonus the group earns."""
    counts = count_reference(view, wants, reference)[view.classes :]
    for want, count in zip(wants, counts, strict=True):
        note(f"wanted: {want}: +{want.extra_percent}% pay if invited, {count:,} in the reference set")
        # A class without examples was declared, and its spelling checked, when the reference was read.
        names = {each.value for each in want.conditions if each.comparison == "="}
        if not count and names.difference(view.class_names):
            note("  no item of the reference set matches, so check the spelling: names must match exactly")
