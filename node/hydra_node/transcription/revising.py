"""Find where the parts of a collection belong in a later version of the ELAN file from which they were cut.

Programs renumber annotations when they save a file, and people move boundaries and rename tiers. So a segment is known
by its times, and not by its ID.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from hydra_node.collection.entries import Archived, SegmentName
from hydra_node.transcription.elan_filling import ElanForm, Gap

_LEAST_SHARED = 0.8  # of the time that two segments take together. With less, their words would differ.


def relocate(known: Archived, document: ElanForm) -> dict[int, SegmentName]:
    """Return the new place of each part of a recording, by the part's index.

    The annotation is "" if the `document` has no such empty segment, because somebody has filled, deleted or moved it.
    """
    used = list(dict.fromkeys(part.tier for part in known.parts))
    before = {(tier, gap.name): gap for tier, gaps in ElanForm(known.document, used).gaps.items() for gap in gaps}
    present = {tier.name for tier in document.annotations.tiers}
    candidates = ElanForm(document.text, [*used, *document.gaps]).gaps
    places = {}
    for index, part in enumerate(known.parts):
        gap = before.get((part.tier, part.annotation))
        tiers = [part.tier] if part.tier in present else [each for each in document.gaps if each not in used]
        places[index] = (gap and _same_segment(gap, tiers, candidates)) or (part.tier, "")
    return places


def _same_segment(gap: Gap, tiers: Iterable[str], candidates: Mapping[str, Sequence[Gap]]) -> SegmentName | None:
    for tier in tiers:
        gaps = candidates.get(tier, ())
        place = bisect_left(gaps, gap.start, key=lambda each: each.start)
        for other in gaps[max(0, place - 1) : place + 1]:
            shared = min(gap.end, other.end) - max(gap.start, other.start)
            if shared >= _LEAST_SHARED * (max(gap.end, other.end) - min(gap.start, other.start)):
                return tier, other.name
    return None
