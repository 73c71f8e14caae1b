"""Parse ELAN's .eaf files, whose format is described at https://www.mpi.nl/tools/elan/EAF_Annotation_Format_3.0_and_ELAN.pdf.

Only some annotations have times of their own. A *reference annotation* has those of its parent, and the words into
which a sentence is divided may be joined by time slots that have no time. So each annotation gets the shortest stretch
that is known to hold it, and the annotations of a tier that share a stretch become one segment.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import unquote

from defusedxml import DefusedXmlException, ElementTree

from hydra_node.datasets.annotations import Annotations, MediaLink, Segment, Tier, drafts, one_line, tiers

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

_Span = tuple[float, float]
_MAX_DEPTH = 50  # of tiers below each other. It also ends a loop of references.


def parse_xml(text: str) -> Element:
    """Return the root element of an .eaf file. Raises ValueError if it is malformed."""
    try:
        root: Element = ElementTree.fromstring(text.lstrip())
    except DefusedXmlException as error:
        raise ValueError("it declares XML entities, which ELAN never writes") from error
    except ElementTree.ParseError as error:
        raise ValueError(f"its XML is damaged or cut off: {error}") from error
    if root.tag != "ANNOTATION_DOCUMENT":
        raise ValueError("it is not a document of ELAN")
    if (units := next((each.get("TIME_UNITS") for each in root.iter("HEADER")), None)) not in (None, "milliseconds"):
        raise ValueError(f"its times are in {units[:40]!r}, and not in milliseconds")
    return root


def parse(text: str) -> Annotations:
    """Return the tiers and the media of an .eaf file, without Hydra's unchanged drafts. Raises ValueError."""
    root = parse_xml(text)
    elements = {each.get("TIER_ID", ""): each for each in root.iter("TIER")}
    names = Counter(each.get("TIER_ID", "") for each in root.iter("TIER"))
    if repeated := [name for name, count in names.items() if count > 1]:
        raise ValueError(f"it has two tiers of the same name, {repeated[0][:80]!r}; rename one in a text editor")
    spans = find_spans(root)
    marking = root.iterfind(f"TIER[@LINGUISTIC_TYPE_REF='{drafts.MARKING_TYPE}']/ANNOTATION/*")
    marks = {(each.get("ANNOTATION_REF", ""), _text(each)) for each in marking if _text(each)}
    listed = {each.get("LINGUISTIC_TYPE_ID") for each in root.iterfind("LINGUISTIC_TYPE[@CONTROLLED_VOCABULARY_REF]")}
    found = []
    for name, element in elements.items():
        kind = element.get("LINGUISTIC_TYPE_REF", "")
        if kind == drafts.MARKING_TYPE:
            continue
        unchecked = _erase_drafts(element, marks) if marks else 0
        texts = _texts_by_span(element, spans)
        untimed = len(list(filter(None, texts.pop(None, ()))))
        speaker = speaker_of(name, elements)
        segments = [Segment(*span, one_line(" ".join(each)), speaker, name) for span, each in texts.items() if span]
        has_participant = bool(tiers.as_speaker(element.get("PARTICIPANT", "")))
        found.append(Tier(name, sorted(segments), kind, kind in listed, untimed, unchecked, has_participant))
    return Annotations(found, list(_media(root)))


def _erase_drafts(tier: Element, marks: Container[tuple[str, str]]) -> int:
    """Empty those annotations of a tier whose ID and text are among the `marks`, and return their number."""
    drafted = (each for each in tier.iterfind("ANNOTATION/*") if (_id(each), _text(each)) in marks)
    found = [value for each in drafted for value in each.iter("ANNOTATION_VALUE")]
    for value in found:
        value.clear()
    return len(found)


def _media(root: Element) -> Iterator[MediaLink]:
    for descriptor in root.iter("MEDIA_DESCRIPTOR"):
        offset = float(descriptor.get("TIME_ORIGIN") or 0) / 1000
        for url in filter(None, map(descriptor.get, ("RELATIVE_MEDIA_URL", "MEDIA_URL"))):
            # ELAN leaves spaces and percent signs as they are, but other programs escape them.
            yield from (MediaLink(path, offset) for path in dict.fromkeys((url, unquote(url))))
    # The first versions of ELAN named one recording in the header itself.
    yield from (MediaLink(path) for header in root.iter("HEADER") if (path := header.get("MEDIA_FILE")))


def local_path(url: str) -> str:
    """Return the path in a recording's URL. Older versions of ELAN write a relative one as "file:/./story.wav"."""
    return re.sub(r"^file:(?:/+(?=\.\.?/|[A-Za-z]:)|//(?=/))?", "", url)


def find_spans(root: Element) -> dict[str, _Span]:
    """Return the stretch of each annotation that has one, by the annotation's ID."""
    slots = root.iterfind("TIME_ORDER/TIME_SLOT[@TIME_VALUE]")
    times = {each.get("TIME_SLOT_ID", ""): float(each.attrib["TIME_VALUE"]) / 1000 for each in slots}
    spans: dict[str, _Span] = {}
    for tier in root.iter("TIER"):
        spans.update(_aligned_spans(list(tier.iter("ALIGNABLE_ANNOTATION")), times))
    parents = {_id(each): each.get("ANNOTATION_REF", "") for each in root.iter("REF_ANNOTATION")}
    for child, parent in parents.items():
        ancestor = parent
        for _ in range(_MAX_DEPTH):
            if ancestor not in parents:
                break
            ancestor = parents[ancestor]
        if ancestor in spans:
            spans[child] = spans[ancestor]
    return spans


def _aligned_spans(annotations: Sequence[Element], times: Mapping[str, float]) -> Iterator[tuple[str, _Span]]:
    """Yield the ID and the stretch of a tier's annotations. Those that meet at slots without a time share theirs."""
    following = {each.get("TIME_SLOT_REF1", ""): each for each in annotations}
    for first in annotations:
        start, end = first.get("TIME_SLOT_REF1", ""), first.get("TIME_SLOT_REF2", "")
        if start not in times:
            continue
        chain = [first]
        while end not in times and end in following:
            chain.append(following.pop(end))
            end = chain[-1].get("TIME_SLOT_REF2", "")
        if end in times:
            yield from ((_id(each), (times[start], times[end])) for each in chain)


def _texts_by_span(tier: Element, spans: Mapping[str, _Span]) -> dict[_Span | None, list[str]]:
    """Group the texts of a tier by their stretch, each group in the order of speaking."""
    texts: dict[_Span | None, list[str]] = defaultdict(list)
    for annotation in _in_order(tier.findall("ANNOTATION/*")):
        texts[spans.get(_id(annotation))].append(_text(annotation))
    return texts


def _in_order(annotations: Sequence[Element]) -> Iterator[Element]:
    """Yield each annotation after the one that it names as its predecessor, or at whose end it starts."""
    ends = {each.get("TIME_SLOT_REF2"): _id(each) for each in annotations if "TIME_SLOT_REF2" in each.attrib}
    left = {_id(each): each for each in annotations}
    for annotation in annotations:
        chain = []
        current = left.pop(_id(annotation), None)
        while current is not None:
            chain.append(current)
            current = left.pop(current.get("PREVIOUS_ANNOTATION") or ends.get(current.get("TIME_SLOT_REF1"), ""), None)
        yield from reversed(chain)


def speaker_of(name: str, elements: Mapping[str, Element]) -> str:
    """Return the participant of a tier or of the nearest tier above it, or else the speaker in one of their names."""
    line = [name]
    while (parent := elements[line[-1]].get("PARENT_REF", "")) in elements and len(line) < _MAX_DEPTH:
        line.append(parent)
    participants = (tiers.as_speaker(elements[each].get("PARTICIPANT", "")) for each in line)
    named = [each for each in line if "@" in each] or line[::-1]
    return next(filter(None, participants), "") or next(filter(None, map(tiers.speaker_in, named)), "")


def _text(annotation: Element) -> str:
    return one_line(annotation.findtext("ANNOTATION_VALUE", ""))


def _id(annotation: Element) -> str:
    return annotation.get("ANNOTATION_ID", "")
