"""Transcribe many long recordings on all cores, and write a file of drafts for each. Start at `transcribe_archive`."""

import hashlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.datasets.annotations import drafts
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.events import Busy, Listener, Note, Notice, Topic
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.models.speech.recognizers import Drafter, load_drafter
from hydra_node.system.terminal import pluralize
from hydra_node.transcription import TranscriptFormat, Utterance, formats
from hydra_node.transcription.elan_filling import ElanForm, media_link
from hydra_node.transcription.journal import DraftJournal
from hydra_node.transcription.pieces import Piece, RecordingStream, SoundWindow, cut
from hydra_node.transcription.sources import RecordingSource, find_sources, read_form

_SHORTEST_SECONDS = 0.01  # of a word, which no format lets end where it starts
_BEFORE_SECONDS, _AFTER_SECONDS = 0.3, 0.3  # of sound around the words, beyond which it is a breath or a knock
_QUEUED = 2  # pieces for each thread, so that none waits while the next minute is decoded
_Place = tuple[str, str]
"""The tier and the annotation that a piece belongs to. Both are empty unless a person's file is being filled."""


@dataclass(frozen=True, kw_only=True)
class TranscriptionRequest:
    """What to transcribe, and how. `Client.transcribe` describes the attributes.

    If `is_download`, the files will be moved beside their recordings, and so name no folder of this machine. If
    `on_ray`, the model runs on the Ray cluster to which this process is connected.
    """

    paths: Sequence[Path]
    out: Path
    form: TranscriptFormat
    tiers: Sequence[str] = ()
    threads: int = 1
    is_download: bool = False
    on_ray: bool = False


@dataclass
class _Transcript:
    """The drafts of one `source`, as far as they are done."""

    source: RecordingSource
    journal: DraftJournal
    document: ElanForm | None
    sound: RecordingStream
    results: dict[_Place, list[Utterance]] = field(default_factory=lambda: defaultdict(list))


def transcribe_archive(request: TranscriptionRequest, model: Callable[[], Path], report: Listener) -> list[Path]:
    """Write the drafts of all recordings in a request, and return their files, also those of earlier runs. Blocking.

    `model` returns the folder of an exported speech model. It is called only if there is work to do.

    Raises:
        InvalidDataError: Some recordings cannot be read. The drafts of all others are written first.
        UnsupportedModelError: The model is no speech model.
    """
    sources = find_sources(request.paths, request.out, request.form, request.tiers, lambda text: report(Note(text)))
    pending = [each for each in sources if not each.target.exists()]
    if kept := [each.target.name for each in sources if each.target.exists()]:
        advice = "to write those anew, move them away, or name another --out"
        report(Note(f"skipping what {request.out} has already: {abbreviate(kept)}; {advice}"))
    failures = []
    if pending:
        folder = model()
        report(Busy("loading the model"))
        for transcript in _transcribe_each(request, pending, folder, report):
            if transcript.sound.error and not transcript.sound.seconds:
                failures.append(transcript)
                report(Notice(f"warning: {transcript.source.name}: {transcript.sound.error}"))
            else:
                _save(request, transcript, report)
    if failures and (first := failures[0].sound.error):
        what = f"{len(failures):,} of {pluralize(len(sources), 'recording')} cannot be read"
        raise InvalidDataError(f"{what}; {failures[0].source.name}: {first.what}", remedy=first.remedy)
    return [each.target for each in sources]


def _transcribe_each(
    request: TranscriptionRequest, sources: Sequence[RecordingSource], model: Path, report: Listener
) -> Iterator[_Transcript]:
    """Yield each source's finished drafts. Pieces of several recordings run side by side, and end in order."""
    # A job's model is exported anew for each run, so its files' dates say nothing. Its card names its weights.
    described = b"".join(file.read_bytes() for file in sorted(model.iterdir()) if file.suffix in (".json", ".md"))
    queue = deque[tuple[int, _Transcript, tuple[_Place, str, Future[Utterance]] | None]]()

    def collect(keep: int) -> Iterator[_Transcript]:
        while len(queue) > keep:
            cancellation_check.get()()
            number, transcript, work = queue.popleft()
            if work is None:
                yield transcript
                continue
            place, key, future = work
            utterance = future.result()
            transcript.journal.add(key, utterance)
            transcript.results[place].append(utterance)
            whole = f" of {clock(transcript.sound.stated_seconds)}" if transcript.sound.stated_seconds else ""
            name = f"{transcript.source.name} ({number:,} of {len(sources):,})"
            report(Busy(f"transcribing {name}: {clock(utterance.end)}{whole}"))

    with running_model(model, request.threads, report, on_ray=request.on_ray) as (drafter, pool, workers):
        for number, source in enumerate(sources, 1):
            transcript = _begin(source, described, request.tiers)
            for place, piece in _pieces(transcript, drafter.clip_lengths):
                key = f"{place} {piece.offset:.2f} {len(piece.sound)}"
                known = transcript.journal.get(key)
                queue.append((number, transcript, (place, key, pool.submit(_hear, drafter, piece, known))))
                yield from collect(keep=_QUEUED * workers)
            queue.append((number, transcript, None))
        yield from collect(keep=0)


@contextmanager
def running_model(
    model: Path, threads: int, report: Listener, *, on_ray: bool = False
) -> Iterator[tuple[Drafter, ThreadPoolExecutor, int]]:
    """Load an exported speech model, and yield it with the threads that are to call it, and their number.

    Each thread computes with one core, since a piece is too short for torch to share it among many. If `on_ray`, each
    instead waits for one core of the Ray cluster.
    """
    import torch

    with ExitStack() as stack:
        if on_ray:
            from hydra_node.transcription.cluster import drafter_on_ray

            drafter, threads = stack.enter_context(drafter_on_ray(model, report))
        else:
            drafter = load_drafter(model)
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        pool = ThreadPoolExecutor(threads, initializer=torch.set_num_threads, initargs=(1,))
        stack.callback(pool.shutdown, wait=not on_ray, cancel_futures=True)
        yield drafter, pool, threads


def _begin(source: RecordingSource, model_description: bytes, tiers: Sequence[str]) -> _Transcript:
    source.target.parent.mkdir(parents=True, exist_ok=True)
    stat = source.recording.stat()
    identity = hashlib.sha256(model_description + b"%d %d" % (stat.st_size, stat.st_mtime_ns)).hexdigest()[:16]
    journal = DraftJournal(source.target.with_name(f".{source.target.name}.unfinished"), identity)
    document = read_form(source.original, tiers) if source.original else None
    return _Transcript(source, journal, document, RecordingStream(source.recording))


def _pieces(transcript: _Transcript, lengths: dict[str, float]) -> Iterator[tuple[_Place, Piece]]:
    """Yield the pieces of a whole recording, or of the empty segments in its ELAN file."""
    if transcript.document is None:
        window = SoundWindow(transcript.sound.blocks())
        yield from ((("", ""), piece) for piece in cut(window, lengths))
        return
    offset = transcript.source.offset
    for tier, gaps in transcript.document.gaps.items():
        window = SoundWindow(transcript.sound.blocks())  # the segments of different tiers may overlap
        for gap in gaps:
            start, end = max(0, gap.start + offset), gap.end + offset
            yield from (((tier, gap.name), piece) for piece in cut(window, lengths, start, end))


def _hear(drafter: Drafter, piece: Piece, known: Utterance | None) -> Utterance:
    if known:
        return known
    text, heard = drafter.draft(piece.sound)
    start, end = piece.start, piece.end
    words = [each._replace(start=piece.offset + each.start, end=piece.offset + each.end) for each in heard]
    if words:
        start = max(start, min(words[0].start - _BEFORE_SECONDS, end - _SHORTEST_SECONDS * len(words)))
        end = min(end, max(words[-1].end + _AFTER_SECONDS, start + _SHORTEST_SECONDS * len(words)))
    # Words lie within their utterance, one after another, wherever the model has marked them.
    shortest, reached = min(_SHORTEST_SECONDS, (end - start) / max(1, len(words))), start
    for index, word in enumerate(words):
        latest = end - shortest * (len(words) - 1 - index)
        begins = min(max(word.start, reached), latest - shortest)
        reached = min(max(word.end, begins + shortest), latest)
        words[index] = word._replace(start=begins, end=reached)
    return Utterance(start, end, text, words)


def _save(request: TranscriptionRequest, transcript: _Transcript, report: Listener) -> None:
    source = transcript.source
    if transcript.document and source.original:
        texts = {
            place: " ".join(each.text for each in found if each.text) for place, found in transcript.results.items()
        }
        moved = None if request.is_download else (source.original.parent, source.target.parent)
        content = transcript.document.filled(texts, moved)
        gaps = [(tier, gap) for tier, found in transcript.document.gaps.items() for gap in found]
        mute = [clock(gap.start) for tier, gap in gaps if not texts.get((tier, gap.name))]
        summary = f"filled {len(gaps) - len(mute):,} of {pluralize(len(gaps), 'empty segment')}"
        summary += f"; no speech was heard at {abbreviate(mute)}" if mute else ""
    else:
        spoken = [each for each in transcript.results["", ""] if each.text]
        link = media_link(source.recording, None if request.is_download else source.target.parent)
        content = formats.render(request.form, spoken, transcript.sound.seconds, link)
        summary = f"{pluralize(len(spoken), 'segment')} in {clock(transcript.sound.seconds)}"
    if transcript.sound.error:
        reached = clock(transcript.sound.seconds)
        report(Notice(f"warning: {source.name} is transcribed only to {reached}: {transcript.sound.error}"))
    if request.form in (TranscriptFormat.SRT, TranscriptFormat.VTT):
        drafts.record_file(source.target, content)
    if not source.target.exists():  # somebody may have saved a file of this name meanwhile
        with atomic_write(source.target) as file:
            file.write(content)
    transcript.journal.delete()
    name = source.target.name if request.is_download else source.target
    report(Notice(f"{name}: {summary}", Topic.TRANSCRIBED, details={"file": str(source.target)}))


def clock(seconds: float) -> str:
    """Return a time within a recording as in "1:02:03"."""
    return str(timedelta(seconds=round(seconds)))
