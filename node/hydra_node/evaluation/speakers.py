"""Rename the speakers in a model's results: a card gets pseudonyms, and the owner's own report gets names."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from hydra_node.datasets.audio.pseudonyms import names_speakers
from hydra_node.datasets.columns import MISSING_GROUP
from hydra_node.evaluation.results import Assessment, Outcome, Slice, SliceKind


def rename_in_assessment(assessment: Assessment, rename: Callable[[str], str]) -> Assessment:
    """Return the results on a job's held-out rows, with each speaker's name replaced by `rename(name)`."""
    return replace(assessment, voices=_rename(assessment.voices, rename))


def rename_in_outcome(outcome: Outcome, rename: Callable[[str], str]) -> Outcome:
    """Return the results on a test set, with each speaker's name replaced by `rename(name)`."""
    slices = _rename(outcome.slices, rename)
    worst = slices[outcome.slices.index(outcome.worst)] if outcome.worst else None
    return replace(outcome, slices=slices, worst=worst)


def _rename(slices: Sequence[Slice], rename: Callable[[str], str]) -> list[Slice]:
    groups = {each.name: _rename_group(each.name, rename) for each in slices if each.kind is SliceKind.GROUP}

    def new_name(name: str) -> str:
        # A subgroup joins two groups with a comma, but a speaker's name may have commas too.
        parts = name.split(", ")
        for cut in range(1, len(parts)):
            first, second = ", ".join(parts[:cut]), ", ".join(parts[cut:])
            if first in groups and second in groups:
                return f"{groups[first]}, {groups[second]}"
        return name

    return [replace(each, name=groups.get(each.name) or new_name(each.name)) for each in slices]


def _rename_group(group: str, rename: Callable[[str], str]) -> str:
    column, _, name = group.partition("=")
    return f"{column}={rename(name)}" if names_speakers(column) and name != MISSING_GROUP else group
