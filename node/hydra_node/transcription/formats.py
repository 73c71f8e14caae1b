"""Write the drafts of one recording in the formats that people correct them in.

Tiers are called `draft`, which Hydra does not train on until a person has renamed them.
"""

import csv
import html
import io
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from hydra_node.datasets.annotations import trigraphs
from hydra_node.datasets.annotations.drafts import TIER
from hydra_node.datasets.annotations.tiers import OVERLAP_MARK
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.transcription import TranscriptFormat, Utterance

WORD_TIER, CONFIDENCE_TIER = f"{TIER} words", f"{TIER} confidence"
_SCHEMA = {
    "xmlns:xsi": "http://www.w3.org/2001/XMLSchema-instance",
    "xsi:noNamespaceSchemaLocation": "http://www.mpi.nl/tools/elan/EAFv3.0.xsd",
}
_PLAIN_TYPE = "default-lt"  # as in a new file of ELAN. A type keeps its name when its tier is renamed.
_CONSTRAINTS = {WORD_TIER: "Included_In", CONFIDENCE_TIER: "Symbolic_Association"}


def render(form: TranscriptFormat, drafts: Sequence[Utterance], seconds: float, media: Mapping[str, str]) -> bytes:
    """Return a file with the `drafts` of a recording of so many `seconds`.

    The drafts are in order. In a TextGrid, those of one tier must not overlap.
    `media` has the attributes by which ELAN finds the recording.
    """
    match form:
        case TranscriptFormat.EAF:
            return to_xml(_elan_document(list(_without_overlaps(drafts)), media))
        case TranscriptFormat.TEXTGRID:
            return "".join(_textgrid_lines(drafts, seconds)).encode()
        case TranscriptFormat.SRT:
            cues = (
                f"{number}\n{_span(each, ',')}\n{_as_plain_srt(each.text)}\n\n" for number, each in enumerate(drafts, 1)
            )
            return "".join(cues).encode()
        case TranscriptFormat.VTT:
            cues = (f"{_span(each, '.')}\n{html.escape(each.text, quote=False)}\n\n" for each in drafts)
            return ("WEBVTT\n\n" + "".join(cues)).encode()
        case TranscriptFormat.CSV:
            return _table(drafts).encode("utf-8-sig")  # without the mark, Excel garbles the letters
        case TranscriptFormat.TXT:
            return "".join(f"{each.text}\n" for each in drafts).encode()


def to_xml(root: Element) -> bytes:
    """Return an XML file in UTF-8 with this `root`, indented."""
    ElementTree.indent(root, "    ")
    document: bytes = ElementTree.tostring(root, "UTF-8", xml_declaration=True)
    return document + b"\n"


def _as_plain_srt(text: str) -> str:
    """Replace what a player would take for markup or for a time with similar signs, since SubRip has no escapes."""
    without_times = re.sub(r"(?<=\d):(?=\d+:\d+[,.]\d)", "\u2236", text)
    return without_times.translate(str.maketrans("<>{}", "\u2039\u203a()"))


def _tiers_of(drafts: Sequence[Utterance]) -> list[str]:
    return sorted({each.tier for each in drafts}, key=lambda name: (name.startswith(TIER), TIER in name, name)) or [
        TIER
    ]


def _without_overlaps(drafts: Sequence[Utterance]) -> Iterator[Utterance]:
    """Move each draft that overlaps another of its tier to a further tier. ELAN would trim it at the first edit."""
    ends: dict[str, int] = {}  # in milliseconds, as the file has them
    for draft in drafts:
        tier = draft.tier
        while ends.get(tier, 0) > round(1000 * draft.start):
            tier += OVERLAP_MARK
        ends[tier] = round(1000 * draft.end)
        yield draft._replace(tier=tier)


def _span(draft: Utterance, mark: str) -> str:
    times = (round(1000 * each) for each in draft[:2])
    clocks = (f"{ms // 3_600_000:02}:{ms // 60_000 % 60:02}:{ms // 1000 % 60:02}{mark}{ms % 1000:03}" for ms in times)
    return " --> ".join(clocks)


def _confidence(draft: Utterance) -> str:
    return "" if draft.confidence is None else f"{draft.confidence:.2f}"


def _table(drafts: Sequence[Utterance]) -> str:
    text = io.StringIO()
    rows = csv.writer(text)
    rows.writerow(["start", "end", "text", "confidence", "word_times"])
    for each in drafts:
        times = " ".join(f"{word.start:.2f}-{word.end:.2f}" for word in each.words)
        rows.writerow([f"{each.start:.3f}", f"{each.end:.3f}", defuse_formula(each.text), _confidence(each), times])
    return text.getvalue()


def _textgrid_lines(drafts: Sequence[Utterance], seconds: float) -> Iterator[str]:
    tiers = {name: [each[:3] for each in drafts if each.tier == name] for name in _tiers_of(drafts)}
    if any(each.words for each in drafts):
        tiers[WORD_TIER] = [word[:3] for each in drafts for word in each.words]
        tiers[CONFIDENCE_TIER] = [(each.start, each.end, _confidence(each)) for each in drafts]
    whole = round(seconds, 3)
    yield f'File type = "ooTextFile"\nObject class = "TextGrid"\n\nxmin = 0\nxmax = {whole}\ntiers? <exists>\n'
    yield f"size = {len(tiers)}\nitem []:\n"
    for number, (name, spoken) in enumerate(tiers.items(), 1):
        # Praat's intervals cover the whole recording.
        texts = {round(start, 3): text for start, _, text in spoken}
        times = sorted({0, whole, *(round(time, 3) for each in spoken for time in each[:2])})
        yield f'    item [{number}]:\n        class = "IntervalTier"\n        name = "{name}"\n'
        yield f"        xmin = 0\n        xmax = {whole}\n        intervals: size = {len(times) - 1}\n"
        for place, start in enumerate(times[:-1], 1):
            quoted = trigraphs.escape(texts.get(start, "")).replace('"', '""')
            yield f"        intervals [{place}]:\n            xmin = {start}\n            xmax = {times[place]}\n"
            yield f'            text = "{quoted}"\n'


def _elan_document(drafts: Sequence[Utterance], media: Mapping[str, str]) -> Element:
    date = datetime.now(UTC).isoformat(timespec="seconds")
    root = Element("ANNOTATION_DOCUMENT", _SCHEMA, AUTHOR="", DATE=date, FORMAT="3.0", VERSION="3.0")
    header = SubElement(root, "HEADER", MEDIA_FILE="", TIME_UNITS="milliseconds")
    SubElement(header, "MEDIA_DESCRIPTOR", dict(media))
    slots = SubElement(root, "TIME_ORDER")
    tiers = {}
    for name in [*_tiers_of(drafts), *(_CONSTRAINTS if any(each.words for each in drafts) else ())]:
        about = ({"PARENT_REF": TIER} if name in _CONSTRAINTS else {}) | (
            {"ANNOTATOR": "Hydra"} if TIER in name else {}
        )
        tiers[name] = SubElement(root, "TIER", about, TIER_ID=name, LINGUISTIC_TYPE_REF=_type_of(name))
    count = 0

    def slot(seconds: float) -> str:
        name = f"ts{len(slots) + 1}"
        SubElement(slots, "TIME_SLOT", TIME_SLOT_ID=name, TIME_VALUE=str(round(1000 * seconds)))
        return name

    def annotate(tier: str, text: str, **links: str) -> str:
        nonlocal count
        count += 1
        add_annotation(tiers[tier], f"a{count}", links).text = text
        return f"a{count}"

    for draft in drafts:
        start = slot(draft.start)
        for word in draft.words:
            annotate(WORD_TIER, word.text, TIME_SLOT_REF1=slot(word.start), TIME_SLOT_REF2=slot(word.end))
        whole = annotate(draft.tier, draft.text, TIME_SLOT_REF1=start, TIME_SLOT_REF2=slot(draft.end))
        if draft.words:
            annotate(CONFIDENCE_TIER, _confidence(draft), ANNOTATION_REF=whole)
    slots[:] = sorted(slots, key=lambda each: int(each.attrib["TIME_VALUE"]))  # as ELAN expects them
    SubElement(header, "PROPERTY", NAME="lastUsedAnnotationId").text = str(count)
    for name in dict.fromkeys(map(_type_of, tiers)):
        kind = SubElement(root, "LINGUISTIC_TYPE", LINGUISTIC_TYPE_ID=name, GRAPHIC_REFERENCES="false")
        kind.set("TIME_ALIGNABLE", "false" if name == CONFIDENCE_TIER else "true")
        if name in _CONSTRAINTS:
            kind.set("CONSTRAINTS", _CONSTRAINTS[name])
    root.extend(Element("CONSTRAINT", STEREOTYPE=each, DESCRIPTION=each) for each in _CONSTRAINTS.values())
    return root


def _type_of(tier: str) -> str:
    return tier if tier in _CONSTRAINTS else _PLAIN_TYPE


def add_annotation(tier: Element, name: str, links: Mapping[str, str]) -> Element:
    """Add an annotation to a tier of ELAN, and return the element for its text. `links` name its times or parent."""
    kind = "REF_ANNOTATION" if "ANNOTATION_REF" in links else "ALIGNABLE_ANNOTATION"
    annotation = SubElement(SubElement(tier, "ANNOTATION"), kind, dict(links), ANNOTATION_ID=name)
    return SubElement(annotation, "ANNOTATION_VALUE")
