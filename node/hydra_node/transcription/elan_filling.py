"""Put drafts into the empty segments of a person's own ELAN file, and change nothing else that the person wrote."""

import mimetypes
import os
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import Element, SubElement

from hydra_node.datasets.annotations import Segment, Tier, drafts, elan, tiers
from hydra_node.datasets.annotations.tiers import TierRole
from hydra_node.transcription.formats import add_annotation, to_xml

_LAST_ID = "lastUsedAnnotationId"
_ASSOCIATION = "Symbolic_Association"
# The order in which ELAN's schema wants the elements of a document.
_ORDER = ("LICENSE", "HEADER", "TIME_ORDER", "TIER", "LINGUISTIC_TYPE", "LOCALE", "LANGUAGE", "CONSTRAINT")


class Gap(NamedTuple):
    """A segment without a text, from `start` to `end` in seconds, and the `name` of its annotation."""

    start: float
    end: float
    name: str


class ElanForm:
    """The `text` of an .eaf file, whose empty segments are to be filled. Raises ValueError if it is malformed.

    That is an `UnclearTiersError` if none are `wanted`, and the same speech would be written into two tiers.

    Args:
        text: The file's content.
        wanted: The names of the tiers to fill. By default, they are those that seem to be meant for the transcript.

    Attributes:
        annotations: The file's tiers and recordings.
        gaps: The empty segments of each tier that is to be filled, in order.
        text_count: The number of texts that people have written on such tiers.
    """

    def __init__(self, text: str, wanted: Sequence[str] = ()) -> None:
        self.text = text
        self.annotations = elan.parse(text)
        self._root = elan.parse_xml(text)
        self._tiers = {each.get("TIER_ID", ""): each for each in self._root.iter("TIER")}
        self._spans = elan.find_spans(self._root)
        chosen = self._choose(wanted)
        self.gaps = {name: found for name in chosen if (found := sorted(self._find_gaps(name)))}
        self.text_count = sum(len(tiers.spoken(each)) for each in self.annotations.tiers if each.name in chosen)
        if not wanted:
            self._refuse_rivals([each for each in self.annotations.tiers if each.name in chosen])

    def _refuse_rivals(self, chosen: Sequence[Tier]) -> None:
        """Speakers take turns, whereas a transcript and its translation run side by side, with or without texts."""
        completed = []
        for tier in chosen:
            speaker = self.speaker_of(tier.name)
            awaited = (Segment(gap.start, gap.end, "words", speaker) for gap in self.gaps.get(tier.name, ()))
            completed.append(tier._replace(segments=sorted([*tiers.spoken(tier), *awaited])))
        pairs = (pair for pair in combinations(completed, 2) if any(each.name in self.gaps for each in pair))
        if rivals := [each.name for pair in pairs if tiers.are_rivals(*pair) for each in pair]:
            raise tiers.UnclearTiersError(rivals)

    def _choose(self, wanted: Sequence[str]) -> list[str]:
        if wanted:
            return [tier.name for tier in self.annotations.tiers if any(tiers.is_named(tier.name, w) for w in wanted)]
        roles = {tier.name: tiers.role_of(tier) for tier in self.annotations.tiers}
        named = [name for name, role in roles.items() if role is TierRole.TRANSCRIPT]
        # A tier below another, whose name says nothing, is as likely to be meant for a translation.
        unnamed = [name for name, role in roles.items() if role is TierRole.UNKNOWN and not self._parent(name)]
        # An empty tier above the transcript only holds the times.
        chosen = [name for name in named if not any(self._parent(each) == name for each in named)] or unnamed
        by_name = {tier.name: tier for tier in self.annotations.tiers}
        return [name for name in chosen if not tiers.has_single_words(by_name[name])] if named else chosen

    def _parent(self, name: str) -> str:
        return self._tiers[name].get("PARENT_REF", "")

    def _find_gaps(self, name: str) -> Iterator[Gap]:
        own = self._tiers[name].findall("ANNOTATION/*")
        empty = [each for each in own if not each.findtext("ANNOTATION_VALUE", "").strip()]
        kind = self._tiers[name].get("LINGUISTIC_TYPE_REF")
        associated = self._root.iterfind(f"LINGUISTIC_TYPE[@CONSTRAINTS='{_ASSOCIATION}']")
        if self._parent(name) in self._tiers and kind in (each.get("LINGUISTIC_TYPE_ID") for each in associated):
            # ELAN creates such an annotation only when somebody types into it, so its parent stands for it.
            taken = {each.get("ANNOTATION_REF") for each in own}
            parents = self._tiers[self._parent(name)].iterfind("ANNOTATION/*")
            empty += [each for each in parents if each.get("ANNOTATION_ID") not in taken]
        names = (each.get("ANNOTATION_ID", "") for each in empty)
        return (Gap(*self._spans[each], each) for each in names if each in self._spans)

    def speaker_of(self, tier: str) -> str:
        """Return the name of the person whose words a tier holds, or ""."""
        return elan.speaker_of(tier, self._tiers)

    def filled(
        self,
        texts: Mapping[tuple[str, str], str],
        moved: tuple[Path, Path] | None,
        written: Container[tuple[str, str]] = (),
        *,
        label: str = drafts.TIER,
    ) -> bytes:
        """Return the file with the drafts in its gaps. Call this once.

        Args:
            texts: The draft for each gap, by its tier and its name.
            moved: The folder of the original and that of the copy, if the copy is to find the recordings from there.
            written: The gaps whose texts people have written, and which are therefore not marked as drafts.
            label: Begins the name of the new tier that repeats, and so marks, the drafts of the tier above it.
        """
        header = self._root.find("HEADER")
        assert header is not None, "a file without one names no units"
        names = {each.get("ANNOTATION_ID", ""): each for each in self._root.iterfind("TIER/ANNOTATION/*")}
        own = {(tier, each.get("ANNOTATION_ID")) for tier in self.gaps for each in self._tiers[tier].iter()}
        count = max((int(name[1:]) for name in names if name[1:].isdecimal()), default=0)
        marked = defaultdict[str, dict[str, str]](dict)
        for (tier, name), text in texts.items():
            if not text:
                continue
            if (tier, name) in own:
                target, value = name, _child(names[name], "ANNOTATION_VALUE")
            else:
                count += 1
                target = f"a{count}"
                value = add_annotation(self._tiers[tier], target, {"ANNOTATION_REF": name})
            value.text = text
            if (tier, name) not in written:
                marked[tier][target] = text
        for tier, found in marked.items():
            below = self._add_marking_tier(f"{label} {tier}", tier)
            for target, text in found.items():
                count += 1
                add_annotation(below, f"a{count}", {"ANNOTATION_REF": target}).text = text
        _child(header, "PROPERTY", NAME=_LAST_ID).text = str(count)
        for link in header.iterfind("*[@RELATIVE_MEDIA_URL]") if moved else ():
            assert moved is not None
            recording = moved[0] / elan.local_path(link.attrib["RELATIVE_MEDIA_URL"])
            link.set("RELATIVE_MEDIA_URL", relative_url(recording, moved[1]))
        return to_xml(self._root)

    def _add_marking_tier(self, name: str, parent: str) -> Element:
        while name in self._tiers:  # the file has been filled before
            name += "+"
        if self._root.find(f"LINGUISTIC_TYPE[@LINGUISTIC_TYPE_ID='{drafts.MARKING_TYPE}']") is None:
            rules = {"CONSTRAINTS": _ASSOCIATION, "TIME_ALIGNABLE": "false", "GRAPHIC_REFERENCES": "false"}
            self._insert(Element("LINGUISTIC_TYPE", rules, LINGUISTIC_TYPE_ID=drafts.MARKING_TYPE))
        if self._root.find(f"CONSTRAINT[@STEREOTYPE='{_ASSOCIATION}']") is None:
            self._insert(Element("CONSTRAINT", STEREOTYPE=_ASSOCIATION, DESCRIPTION=_ASSOCIATION))
        about = {"LINGUISTIC_TYPE_REF": drafts.MARKING_TYPE, "PARENT_REF": parent, "ANNOTATOR": "Hydra"}
        self._tiers[name] = Element("TIER", about, TIER_ID=name)
        self._insert(self._tiers[name])
        return self._tiers[name]

    def _insert(self, element: Element) -> None:
        earlier = _ORDER[: _ORDER.index(element.tag) + 1]
        self._root.insert(max(place for place, each in enumerate(self._root, 1) if each.tag in earlier), element)


def media_link(recording: Path, folder: Path | None) -> dict[str, str]:
    """Return the attributes by which an ELAN file in `folder` finds its recording, or without one, a file beside it."""
    kind = "audio/x-wav" if recording.suffix.lower() == ".wav" else mimetypes.guess_type(recording.name)[0]
    # ELAN does not decode the escapes of a URL.
    path = recording.as_posix().removeprefix("/") if folder else recording.name
    return {
        "MEDIA_URL": f"file:///{path}",
        "MIME_TYPE": kind or "unknown",
        "RELATIVE_MEDIA_URL": relative_url(recording, folder or recording.parent),
    }


def relative_url(file: Path, folder: Path) -> str:
    """Return the path of a `file` as ELAN writes it for a document in `folder`."""
    if file.drive != folder.drive:
        return file.as_uri()
    path = Path(os.path.relpath(file, folder)).as_posix()
    return path if path.startswith("../") else f"./{path}"


def _child(parent: Element, tag: str, **attributes: str) -> Element:
    """Return the first child with this tag and these attributes, which is created if there is none."""
    found = (each for each in parent.iterfind(tag) if attributes.items() <= each.attrib.items())
    child = next(found, None)
    return SubElement(parent, tag, attributes) if child is None else child
