"""Turn annotated long recordings into the rows of a table of parts.

All annotations are read before any sound, so that a question about tiers comes at once. Only those of one recording are
in memory at a time, and the rows wait on disk.
"""

import json
import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import Annotations, Segment, Tier, cutting, tiers
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError, spell_option
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.batches.rows import Records
from hydra_node.datasets.readers.file_lookup import NameIndex
from hydra_node.datasets.readers.media import AUDIO_COLUMN, MediaFiles
from hydra_node.datasets.readers.parsing.files import File
from hydra_node.datasets.readers.speech import annotation_files, channels, pairing
from hydra_node.datasets.readers.speech.annotation_files import AnnotationFormat

_SHOWN = 12
_MANY_TIMES = 1000  # fewer parts are tried one by one, so that each fault is named
_NAME_TIERS = "pass --tier with the name of the tier that has what is said; name several if each speaker has one"
_NO_RECORDING = "whose recording is not in the folder"
_NO_TRANSCRIPT = "without a transcript; see --tier"
_TOO_LONG = f"longer than {audio.MAX_SECONDS} seconds"
_PAST_THE_END = "after the end of their recording"
_UNCHECKED = "that are as Hydra has drafted them"
_REMEDIES = {
    _PAST_THE_END: "correct the times, or check that the annotations belong to this recording",
    _UNCHECKED: "once a person has checked those, delete their copies on the tier of drafts below",
    _NO_RECORDING: "put the recordings and their annotations into one folder, under the same names, and choose that",
    _TOO_LONG: "divide them at pauses in the program that made them, or add a tier with the times of their words; "
    "a job whose --model is an earlier export of the default speech model cuts them itself",
}


class _Claim(NamedTuple):
    """The annotations at some `place` in the file at `path`, and how they are paired with their recording."""

    path: Path
    place: int
    pairing: pairing.Pairing


class AnnotatedRecordings:
    """The transcribed parts of a source's recordings. Creating this object reads all annotations, but no sound.

    Args:
        name: The source, as the user gave it.
        files: Each annotation file and its format, by its path within the source.
        media: Loads the source's recordings.
        spool: A temporary file, in which the rows are kept.

    Raises:
        InvalidDataError: A file is malformed, its tiers are ambiguous, or no part of any recording is transcribed.
    """

    def __init__(
        self, name: str, files: Mapping[Path, tuple[File, AnnotationFormat]], media: MediaFiles, spool: Path
    ) -> None:
        self._files = files
        self._media = media
        self._spool = spool
        context = next(iter(files.values()))[0].context
        self._options: ReadOptions = context.options
        self._report: Report = context.report
        # A Kaldi folder describes many recordings, which come one after another.
        self._parse: Callable[[Path, str], Sequence[Annotations]] = lru_cache(1)(
            lambda path, variant: annotation_files.parse(*files[path], variant)
        )
        self._files_left_out: dict[str, list[str]] = defaultdict(list)
        self._parts_left_out: dict[str, list[str]] = defaultdict(list)
        self._read_tiers = Counter[str]()
        self._other_tiers: dict[str, None] = {}
        self._has_speakers = False
        self._solos: dict[Path, channels.Solos] = {}
        self._channels: dict[Path, dict[str, int]] = {}
        self._cut = self._aligned_count = 0
        with spool.open("w", encoding="ascii") as rows:
            for recording, claims in self._pair().items():
                for number, (where, segment) in enumerate(self._parts(recording, claims), 1):
                    place = f"{where} (part {number} of {recording.name})"
                    print(json.dumps([place, recording.as_posix(), *segment]), file=rows)
        del self._parse
        self._describe(name)

    def __iter__(self) -> Records:
        """Yield the location and the cells of each part."""
        with self._spool.open(encoding="ascii") as rows:
            for where, recording, start, end, text, speaker, tier in map(json.loads, rows):
                voice = channels.voice_of(Segment(start, end, text, speaker, tier))
                channel = self._channels_of(Path(recording)).get(voice)
                is_whole = (start, end) == (0, math.inf)
                times = {} if is_whole else {"start": str(round(start, 3)), "end": str(round(end, 3))}
                cells = (times or {"start": "", "end": ""}) | ({"speaker": speaker} if self._has_speakers else {})
                part = self._media.annotated_part(Path(recording), times, channel)
                yield where, {**cells, "text": text, AUDIO_COLUMN: part}
        if separate := [path.name for path, found in self._channels.items() if found]:
            self._report(
                f"took each speaker's own channel in {len(separate):,} recording(s) in which people speak at the same "
                f"time: {abbreviate(separate, _SHOWN)}"
            )

    def _channels_of(self, recording: Path) -> Mapping[str, int]:
        """Return the channel of each speaker who has one in a recording. It is measured when it is first needed."""
        if solos := self._solos.pop(recording, None):
            with suppress(InvalidDataError):  # the same fault is then named for each part that it affects
                self._channels[recording] = channels.assign(self._media.open_recording(recording), solos)
        return self._channels.get(recording, {})

    def _pair(self) -> dict[Path, list[_Claim]]:
        """Return the annotations to read for each recording."""
        sounds = NameIndex(self._media.found)
        claims = defaultdict(list)
        for path, (file, form) in self._files.items():
            if form is AnnotationFormat.ELAN and not self._options.skip_unusable:
                links, times = annotation_files.glance(file)
                if times and (found := pairing.find_recording(path, links, sounds, by_own_name=True)):
                    self._check_length(file.name, found.recording, [each + found.offset for each in times])
            described = self._parse(path, "")
            if not described:
                self._files_left_out[_NO_TRANSCRIPT].append(file.name)
            for place, each in enumerate(described):
                by_own_name = len(described) == 1 and form is not AnnotationFormat.KALDI
                if found := pairing.find_recording(path, each.media, sounds, by_own_name=by_own_name):
                    claims[found.recording].append(_Claim(path, place, found))
                else:
                    linked = f" (for {each.media[0].path[-40:]})" if each.media else ""
                    self._files_left_out[_NO_RECORDING].append(path.name + linked)
        return {recording: self._best(each) for recording, each in claims.items()}

    def _check_length(self, name: str, recording: Path, times: Sequence[float]) -> float:
        """Return where a recording ends if that is before most of many `times` in the file `name`, or else infinity.

        Raises:
            InvalidDataError: It ends before them, and the user has not asked to leave out what is unusable.
        """
        if len(times) < _MANY_TIMES:
            return math.inf
        middle, length = statistics.median_low(times), 0.0
        try:
            sound = self._media.open_recording(recording)
            if sound.stated_seconds() > middle:
                return math.inf
            for stretch in sound.waveforms():  # the stated length may be wrong
                length += len(stretch) / audio.SAMPLE_RATE
                if length > middle:
                    return math.inf
        except InvalidDataError:
            if not length:
                return math.inf  # the same fault is named for each part
        finally:
            self._media.close()
        if self._options.skip_unusable:
            return length
        raise InvalidDataError(
            f"{recording.name} lacks most parts of {name}: it ends at {_clock(length)}, and their times go on to "
            f"{_clock(max(times))}",
            remedy=f"{_REMEDIES[_PAST_THE_END]}, or pass --skip-unusable to leave those parts out",
        )

    def _best(self, claims: Sequence[_Claim]) -> list[_Claim]:
        closest = max(each.pairing.closeness for each in claims)
        near = [each for each in claims if each.pairing.closeness == closest]
        first = min(self._files[each.path][1] for each in near)
        best = [each for each in near if self._files[each.path][1] is first]
        reason = "for a recording that another file annotates"
        self._files_left_out[reason] += [each.path.as_posix() for each in claims if each not in best]
        return best

    def _parts(self, recording: Path, claims: Sequence[_Claim]) -> Iterator[tuple[str, Segment]]:
        """Yield the location and the segment of each part of a recording that can be trained on, in order."""
        owners = [(claim, tier) for claim in claims for tier in self._tiers_of(claim, recording)]
        present = [tier for _, tier in owners]
        read = self._choose(owners)
        for claim, tier in owners:
            self._parts_left_out[_UNCHECKED] += [f"{claim.path.name}, {tier.name}"] * tier.unchecked
        if not read:
            self._files_left_out[_NO_TRANSCRIPT] += [each.path.as_posix() for each in claims]
        self._other_tiers |= {tier.name: None for tier in present if tiers.spoken(tier)}
        parts = [(each, claim) for claim, tier in read for each in self._segments(tier, present, claim, recording)]
        self._solos[recording] = channels.find_solos(_all_speech(owners, read))
        starts = [segment.start + claim.pairing.offset for segment, claim in parts]
        end = self._check_length(self._name(claims[0]), recording, starts)
        for segment, claim in sorted(parts):
            if segment.start + claim.pairing.offset >= end:
                self._parts_left_out[_PAST_THE_END].append(claim.path.name)
                continue
            self._has_speakers |= bool(segment.speaker)
            self._read_tiers[segment.tier] += 1
            yield f"{self._name(claim)} at {_clock(segment.start)}", _shifted(segment, claim.pairing.offset)

    def _tiers_of(self, claim: _Claim, recording: Path) -> Sequence[Tier]:
        variant = ""
        if self._files[claim.path][1] is AnnotationFormat.SUBTITLES:
            variant = claim.path.stem[len(recording.stem) :].removeprefix(recording.suffix).strip(". ")
        return self._parse(claim.path, variant)[claim.place].tiers

    def _choose(self, owners: Sequence[tuple[_Claim, Tier]]) -> list[tuple[_Claim, Tier]]:
        """Return those of a recording's tiers that hold its transcript, each after its file."""
        present = [tier for _, tier in owners]
        try:
            chosen = tiers.select(present, self._options.tier) if self._options.tier else tiers.choose(present)
        except tiers.UnclearTiersError as error:
            unclear = [(claim, tier) for claim, tier in owners if tier.name in error.names and tiers.spoken(tier)]
            self._refuse_versions(unclear)
            examples = [f"{tier.name[:80]!r} begins {tiers.spoken(tier)[0].text[:40]!r}" for _, tier in unclear]
            raise InvalidDataError(
                f"{self._name(unclear[0][0])}: cannot tell which tier is the transcript, and not a translation "
                f"({'; '.join(examples[:_SHOWN])})",
                remedy=_NAME_TIERS,
            ) from None
        read = [(claim, tier) for claim, tier in owners if any(tier is each for each in chosen)]
        self._refuse_versions(read)
        return read

    def _refuse_versions(self, owners: Sequence[tuple[_Claim, Tier]]) -> None:
        """Raise InvalidDataError if two tiers of one name have the same speech, which `--tier` cannot settle."""
        for (claim, tier), (other_claim, other) in combinations(owners, 2):
            if tier.name.casefold() != other.name.casefold() or not tiers.run_together(tier, other):
                continue
            if claim == other_claim:
                beginnings = " and ".join(repr(tiers.spoken(each)[0].text[:40]) for each in (tier, other))
                raise InvalidDataError(
                    f"{self._name(claim)} has two tiers of the same name, {tier.name[:80]!r}, for the same speech; "
                    f"they begin {beginnings}",
                    remedy="rename the one that is not the transcript, for example to words or translation",
                )
            if tier.name == other.name:
                raise InvalidDataError(
                    f"{self._name(claim)} and {self._name(other_claim)} both transcribe the same speech",
                    remedy="move one of them out of the folder",
                )

    def _segments(self, tier: Tier, present: Sequence[Tier], claim: _Claim, recording: Path) -> Iterator[Segment]:
        """Yield the segments of a tier in lengths that can be trained on, and note those that cannot."""
        if tiers.role_of(tier) is tiers.TierRole.TRANSLATION:
            self._report(f"WARNING: the tier {tier.name[:80]!r} seems to be a translation, but is read as you ask")
        self._parts_left_out["without times"] += [f"{claim.path.name}, {tier.name}"] * tier.untimed
        segments = tiers.spoken(tier)
        if tiers.has_single_words(tier):
            segments = cutting.join_words(segments, audio.MAX_SECONDS)
            self._report("joined single words into the stretches between pauses")
        for segment in segments:
            pieces = cutting.cut(segment, present, audio.MAX_SECONDS) if _is_too_long(segment) else [segment]
            self._cut += len(pieces) > 1
            pieces = [each for piece in pieces for each in self._aligned(piece, recording, claim.pairing.offset)]
            for piece in pieces:
                if _is_too_long(piece):
                    self._parts_left_out[_TOO_LONG].append(f"{claim.path.name} at {_clock(piece.start)}")
                else:
                    yield piece

    def _aligned(self, segment: Segment, recording: Path, offset: float) -> list[Segment]:
        """Cut a segment that is too long where a speech model hears its words, if the caller has one."""
        align = cutting.aligner.get()
        if align is None or not _is_too_long(segment):
            return [segment]
        words = align(self._media.locate(recording), _shifted(segment, offset))
        pieces = cutting.cut(segment, [Tier("", [_shifted(each, -offset) for each in words])], audio.MAX_SECONDS)
        self._aligned_count += len(pieces) > 1
        return pieces

    def _describe(self, name: str) -> None:
        """Report what is read and left out. Raises InvalidDataError if nothing is read."""
        others = [each for each in self._other_tiers if each not in self._read_tiers]
        omissions = {
            reason: f"{len(names):,} {noun} {reason}: {abbreviate(list(dict.fromkeys(names)), _SHOWN)}"
            for noun, found in (("file(s)", self._files_left_out), ("annotation(s)", self._parts_left_out))
            for reason, names in found.items()
            if names
        }
        if not self._read_tiers:
            raise self._nothing_read(name, omissions, others)
        counts = [f"{tier[:60]} ({count:,})" for tier, count in self._read_tiers.items()]
        self._report(f"reading {self._read_tiers.total():,} part(s) from the tier(s) {abbreviate(counts, _SHOWN)}")
        if others:
            self._report(f"left out {len(others):,} other tier(s) (see --tier): {abbreviate(others, _SHOWN)}")
        if any(form is AnnotationFormat.SUBTITLES for _, form in self._files.values()):
            self._report("subtitles are taken as what is said; leave out any that are a translation or a summary")
        if self._cut:
            self._report(f"cut {self._cut:,} annotation(s) {_TOO_LONG} at the times of a finer tier")
        if self._aligned_count:
            self._report(f"cut {self._aligned_count:,} annotation(s) {_TOO_LONG} where the model hears their words")
        for reason, omission in omissions.items():
            self._report(
                f"WARNING: left out {omission}; {_REMEDIES[reason]}" if reason in _REMEDIES else f"left out {omission}"
            )

    def _nothing_read(self, name: str, omissions: Mapping[str, str], others: Collection[str]) -> InvalidDataError:
        if _TOO_LONG in omissions or not (others or _NO_TRANSCRIPT in omissions):
            remedy = next((_REMEDIES[each] for each in reversed(_REMEDIES) if each in omissions), "")
            return InvalidDataError(f"{name} has only {'; and '.join(omissions.values())}", remedy=remedy)
        if not others:
            return InvalidDataError(f"{name} has annotations, but no text in them", remedy="transcribe some first")
        asked = f"for {spell_option('--tier', *self._options.tier)}" if self._options.tier else "that is a transcript"
        return InvalidDataError(
            f"{name} has no tier {asked}; its tiers with text are {abbreviate(list(others), 2 * _SHOWN)}",
            remedy=_NAME_TIERS,
        )

    def _name(self, claim: _Claim) -> str:
        return self._files[claim.path][0].name


def _all_speech(owners: Sequence[tuple[_Claim, Tier]], read: Sequence[tuple[_Claim, Tier]]) -> Iterator[Segment]:
    """Yield the segments of the tiers that are `read`, and those of any other speakers, whom `--tier` has left out."""
    voices = {channels.voice_of(each) for _, tier in read for each in tier.segments}
    for claim, tier in owners:
        is_read = any(tier is each for _, each in read)
        if is_read or tiers.role_of(tier) in (tiers.TierRole.TRANSCRIPT, tiers.TierRole.UNKNOWN):
            said = (each for each in tiers.spoken(tier) if is_read or channels.voice_of(each) not in voices)
            yield from (_shifted(each, claim.pairing.offset) for each in said)


def _shifted(segment: Segment, seconds: float) -> Segment:
    return segment._replace(start=segment.start + seconds, end=segment.end + seconds)


def _is_too_long(segment: Segment) -> bool:
    return math.isfinite(segment.end) and round(segment.end, 3) - round(segment.start, 3) > audio.MAX_SECONDS + 1e-6


def _clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds, 1), 60)
    return f"{minutes:.0f}:{rest:04.1f}"
