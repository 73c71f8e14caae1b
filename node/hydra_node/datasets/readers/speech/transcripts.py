"""Keep out of the transcripts of recordings what nobody has said: translations, and marks such as "[laughs]"."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import marks, tiers
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError, spell_option
from hydra_node.datasets.readers import ReadOptions, Report, column_names, column_roles, values
from hydra_node.datasets.readers.batches.rows import Record, Records

_MAX_DOUBLED_SHARE = 0.1  # of the parts. A few with two texts are a slip.
_MIN_OVERLAP_SECONDS = 0.25  # about a syllable. Less is a margin around the speech.
_MAX_COUNTED = 1000  # different marks or tiers


class _Span(NamedTuple):
    """Where a part lies in its recording, in seconds, and who speaks. Without a `channel`, the part has all of them."""

    start: float
    end: float
    speaker: str
    channel: int | None


def clean(records: Records, source_name: str, options: ReadOptions, report: Report) -> Records:
    """Yield the records of a source, those of transcribed speech without marks and only from the wanted tiers.

    A part of a longer recording also gets the column `audio.RECORDING_COLUMN`. Any other record stays as it is.

    Raises:
        InvalidDataError: A table of parts holds translations, or gives its parts several texts.
    """
    if options.text or options.image or options.prompt or options.messages:
        yield from records
        return
    parts, marked = _Parts(source_name, options), _Marks()
    for where, record in records:
        cells = (cell for name, cell in record.items() if name not in options.drop)
        recording = next((cell for cell in cells if isinstance(cell, values.Recording)), None)
        column = (options.completion or column_roles.find_transcript(record)) if recording else ""
        if recording and isinstance(record.get(column), str):
            if recording.times and not parts.admit(record, recording, column):
                continue
            if not (options.keep_marks or marked.remove(record, column)):
                continue
        yield where, record
    parts.finish(report)
    marked.finish(source_name, report)


class _Marks:
    """Removes marks from transcripts, and counts them."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._kept = self._changed = self._emptied = 0

    def remove(self, record: Record, column: str) -> bool:
        """Remove the marks from a record's transcript, and return whether the record is still of use."""
        if found := marks.find(record[column]):
            self._counts.update(each for each in found if each in self._counts or len(self._counts) < _MAX_COUNTED)
            record[column] = marks.remove(record[column])
            self._changed += 1
            if not record[column]:
                self._emptied += 1
                return False
        self._kept += 1
        return True

    def finish(self, source_name: str, report: Report) -> None:
        if not self._changed:
            return
        listed = abbreviate([f"{mark} ({count:,})" for mark, count in self._counts.most_common()])
        if not self._kept:
            raise InvalidDataError(
                f"the transcripts of {source_name} have only marks, which are not speech: {listed}",
                remedy="pass --keep-marks if they are spoken words",
            )
        report(f"removed marks that are not speech from {self._changed:,} transcript(s) (see --keep-marks): {listed}")
        if self._emptied:
            report(f"left out {self._emptied:,} row(s) whose transcript has only marks")


class _Parts:
    """Chooses among the rows that are parts of recordings by their tier, and notices doubled texts and overlaps."""

    def __init__(self, source_name: str, options: ReadOptions) -> None:
        self._source_name = source_name
        self._wanted = options.tier
        self._texts: dict[int, int] = {}  # a hash of the first text, by a hash of its part
        self._spans = defaultdict[tuple[str, str], set[_Span]](set)
        self._doubled = 0
        self._example = ""
        self._read = Counter[str]()
        self._skipped = Counter[str]()

    def admit(self, record: Record, recording: values.Recording, column: str) -> bool:
        """Return whether a part is in a wanted tier. If so, add to its record what its tier and its file tell."""
        if heading := next((name for name in record if column_names.matches("tier(_id|_name)?", name)), ""):
            tier = values.to_name(record[heading])
            is_wanted = not self._wanted or any(_is_wanted(tier, each) for each in self._wanted)
            counts = self._read if is_wanted else self._skipped
            if tier in counts or len(counts) < _MAX_COUNTED:
                counts[tier] += 1
            if not is_wanted:
                return False
            if "@" in tier:  # the speaker's name must not be published in this column
                record[heading] = tier.partition("@")[0]
                if not audio.speaker_columns(record):
                    record["speaker"] = tiers.speaker_in(tier)
        if text := record[column].strip():
            if recording.span:
                span = _Span(*recording.span, _speaker(record), recording.channel)
                self._spans[recording.name, recording.source].add(span)
            part = hash((recording.name, recording.source, recording.times, _speaker(record)))
            if self._texts.setdefault(part, hash(text)) != hash(text):
                self._doubled += 1
                self._example = self._example or f"{recording.name} from {recording.times[0] or 0}"
        record[audio.RECORDING_COLUMN] = recording.source
        return True

    def finish(self, report: Report) -> None:
        kinds = list(dict.fromkeys(name.partition("@")[0] for name in (self._read or self._skipped)))
        roles = {name: tiers.role_of_name(name) for name in kinds}
        likely = [name for name, role in roles.items() if role is tiers.TierRole.TRANSCRIPT]
        example = f", such as {spell_option('--tier', likely[0])}" if len(likely) == 1 else ""
        choose = f"pass --tier with the one that has what is said{example}"
        if self._skipped and not self._read:
            raise InvalidDataError(f"{self._source_name} has only the tiers {abbreviate(kinds)}", remedy=choose)
        if self._doubled > _MAX_DOUBLED_SHARE * len(self._texts):
            what = f"{self._source_name}: {self._doubled:,} row(s) give a part a second text, such as {self._example}"
            if len(kinds) > 1:
                raise InvalidDataError(f"{what}; its column of tiers has {abbreviate(kinds)}", remedy=choose)
            remedy = (
                "keep only what is said: pass --skip-rows COLUMN=VALUE for any translations, or one --tier of several"
            )
            raise InvalidDataError(what, remedy=remedy)
        if not self._wanted and tiers.TierRole.TRANSLATION in roles.values():
            raise InvalidDataError(
                f"{self._source_name} has a translation among its tiers {abbreviate(kinds)}", remedy=choose
            )
        if self._skipped:
            report(f"left out {self._skipped.total():,} row(s) of other tiers: {abbreviate(list(self._skipped))}")
        self._report_overlaps(report)

    def _report_overlaps(self, report: Report) -> None:
        found = [
            f"{name[-40:]} from {span.start:g} s"
            for (name, _), spans in self._spans.items()
            for span in sorted(set(_overlapping(spans)), key=lambda each: each.start)
        ]
        if found:
            report(
                f"WARNING: {len(found):,} part(s) overlap another, so their clips may have words that their "
                f"transcripts lack: {abbreviate(found, 5)}; remove those in which another voice is as loud"
            )


def _overlapping(spans: Collection[_Span]) -> Iterator[_Span]:
    """Yield those parts of one recording that share more than a margin with another, some of them repeatedly."""
    for channel in {each.channel for each in spans}:
        latest, *others = sorted((each for each in spans if each.channel in (channel, None)), key=lambda each: each[:3])
        for span in others:
            if min(span.end, latest.end) - span.start > _MIN_OVERLAP_SECONDS:
                yield from (latest, span)
            latest = max(latest, span, key=lambda each: each.end)


def _is_wanted(tier: str, wanted: str) -> bool:
    is_translation = tiers.role_of_name(tier) is tiers.TierRole.TRANSLATION
    return tiers.is_named(tier, wanted) and not ("*" in wanted and is_translation)


def _speaker(record: Mapping[str, Any]) -> str:
    return next((values.to_name(record[name]) for name in audio.speaker_columns(record)), "")
