"""`HostedCollection`, with which the owner of a hosted network changes, reopens and reviews what it collects."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from hydra_node.campaigns import editing
from hydra_node.campaigns.editing import Sentence
from hydra_node.collection import parts
from hydra_node.collection.folder import Collection
from hydra_node.collection.parts import Part
from hydra_node.collection.texts import ORGANIZER
from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.networks.own_host import readable_collections
from hydra_node.session.session import Session
from hydra_node.system import extras
from hydra_node.system.options import require_type

if TYPE_CHECKING:
    from hydra_node.client.jobs import Job
    from hydra_node.collection.review.submissions import Review


MAX_CONSENT_SECONDS = 120


@dataclass(frozen=True, kw_only=True)
class CollectionSummary:
    """The state of a hosted network's collection.

    Attributes:
        number: The number of its first campaign, which `campaign:N` names.
        campaigns: The numbers of all campaigns that have scored and paid for it, oldest first.
        is_open: Whether it takes uploads.
        items: How many items it holds, including those that its review leaves out.
        items_wanted: How many it should keep.
        has_sentences: Whether it asks people to read or answer texts, which can be changed.
        withdrawn_items: How many withdrawn items are set aside, and not yet erased.
    """

    number: int
    title: str
    campaigns: tuple[int, ...]
    is_open: bool
    items: int
    items_wanted: int
    has_sentences: bool
    license: str
    withdrawn_items: int


@dataclass(frozen=True)
class HostedCollection:
    """What people have given to a hosted network for one purpose. Get one from `Client.collection`, on the host.

    A campaign is one round of scoring and pay for a collection, which outlives its campaigns and their chain. Only
    `reopen`, `close` and `review` need a running host.

    Attributes:
        number: The number of its first campaign.
    """

    _session: Session = field(repr=False)
    _collection: Collection = field(repr=False)
    number: int

    def summary(self) -> CollectionSummary:
        """Return the collection's title, size and state."""
        collection = self._collection
        state, uploads = collection.state, collection.uploads()
        return CollectionSummary(
            number=self.number,
            title=collection.terms.title,
            campaigns=state.campaigns,
            is_open=not state.is_closed,
            items=sum(len(each.rows) for each in uploads),
            items_wanted=state.items_wanted,
            has_sentences=editing.has_sentences(collection),
            license=collection.terms.license,
            withdrawn_items=collection.count_set_aside(),
        )

    def sentences(self) -> list[Sentence]:
        """Return all sentences that the collection has ever offered, including the retired ones, by their index."""
        return editing.list_sentences(self._collection)

    def add_sentences(self, sentences: Sequence[str] | Path, *, columns: ReadOptions | None = None) -> int:
        """Offer further sentences at once, and return how many of them are new.

        Args:
            sentences: A list of texts, or the `Path` of a file such as `CampaignRequest.prompts` takes.
            columns: How to read that file.

        Raises:
            HydraError: None of them can be used, for example because all are too long for the collection's recordings.
        """
        if isinstance(sentences, str):
            raise InvalidOptionError("sentences is of type str", expected="a list of texts, or a Path")
        return editing.add_sentences(self._session, self._collection, sentences, columns or ReadOptions())

    def correct_sentence(self, index: int, text: str, *, apply_to_recordings: bool = False) -> int:
        """Retire the sentence with this index, offer `text` instead, and return the new index.

        A recording keeps the sentence that its speaker saw. With `apply_to_recordings`, those that have arrived get the
        new text as a correction, which suits a typing mistake that nobody has read aloud.
        """
        return editing.correct_sentence(self._collection, index, text, apply_to_recordings=apply_to_recordings)

    def retire_sentences(self, indices: Iterable[int]) -> None:
        """Stop offering the sentences with these indices. Their recordings stay, and phones can still send theirs."""
        editing.retire_sentences(self._collection, indices)

    def restore_sentences(self, indices: Iterable[int]) -> None:
        """Offer the retired sentences with these indices again."""
        editing.restore_sentences(self._collection, indices)

    def reopen(self, *, items: int | None = None, hours: float | None = None, days: int = editing.DEFAULT_DAYS) -> None:
        """Let the collection take uploads for `days` from now, whether it is closed or open.

        Args:
            items: How many items it should keep in all, including those that it has.
            hours: The same in hours of speech. Without either, the target stays or, if it is reached, grows by the
                first one.
            days: The days until it closes.

        Raises:
            HydraError: The collection already keeps that many items, or the host has no room for the rest.
        """
        from hydra_node.campaigns import continuing

        continuing.reopen(self._session, self._collection, items, hours, days)

    def close(self) -> None:
        """Take no more uploads, and have those that have arrived scored. `reopen` undoes it."""
        from hydra_node.campaigns import rounds
        from hydra_node.jobs import canceling

        history = self._session.signer.history
        history.refresh()
        campaign = rounds.current_campaign(history, self._collection)
        if campaign and not rounds.has_closed(history, campaign):
            canceling.cancel(self._session, campaign)
        self._collection.close()

    def review(self) -> Review:
        """Return a `Review` of the items of all of the collection's campaigns, in which to drop or correct them."""
        from hydra_node.campaigns import follow

        return follow.review(self._session, self.number)

    def erase_withdrawn(self) -> None:
        """Erase the withdrawn items now, and not after seven days. Their speakers can then no longer undo that."""
        self._session.confirm(f"Erase the withdrawn items of collection {self.number} for good?")
        self._collection.erase_withdrawn()

    def add_recordings(self, *files: str | Path, tiers: Sequence[str] = ()) -> int:
        """Cut your own recordings at their pauses, and let every confirmed person hear and write down the parts.

        Recordings that the collection has already are skipped, and after an interruption an equal call resumes.

        Args:
            *files: Recordings or videos of any length, or folders or zip files of them. Of a recording with an .eaf
                file, only the empty segments are added. The texts in a table of recordings become drafts.
            tiers: The tiers of an .eaf file to fill. Default: those that are meant for its transcript.

        Returns:
            The number of new parts.

        Raises:
            HydraError: The collection is not one of speech, or no recording can be read.
        """
        from hydra_node.client.transcribing import run_resumable

        self._require_speech()
        from hydra_node.transcription.collecting import add_recordings

        if not files:
            raise InvalidOptionError("no recording is named", expected="files or folders")
        paths, named = [Path(each).expanduser() for each in files], [tiers] if isinstance(tiers, str) else tiers
        return run_resumable(self._session, partial(add_recordings, self._collection, paths, named))

    def draft(self, model: Job | int | str | Path, *, threads: int | None = None) -> int:
        """Let a model draft the parts that wait for a text, in place of another model's drafts. Return their number.

        People then get the least certain drafts first. After an interruption, an equal call resumes.

        Args:
            model: A finished speech job, or its exported folder.
            threads: The CPU threads that compute. Default: one for each core.
        """
        import joblib

        from hydra_node.client.jobs import Job
        from hydra_node.client.transcribing import model_folder, run_resumable

        self._require_speech()
        from hydra_node.transcription.collecting import draft_parts

        chosen = Job(self._session, model) if isinstance(model, int) else model
        with ExitStack() as stack:
            folder = model_folder(chosen, stack)
            name = f"job {chosen.number}" if isinstance(chosen, Job) else _name_of_folder(folder())
            work = partial(draft_parts, self._collection, folder, name, threads or joblib.cpu_count())
            return run_resumable(self._session, work)

    def parts(self) -> list[Part]:
        """Return the recordings that came without a text, or that a listener has corrected, with their texts."""
        return parts.list_parts(self._collection.state)

    def settle(self, clip: str, text: str) -> None:
        """Decide on the `text` of the part with this `Part.clip`, whatever people have written. "" leaves it out."""
        require_type("text", text, str)
        parts.write_texts(self._collection, clip, {ORGANIZER: text})

    def save_transcripts(self, out: str | Path, *, format: str = "eaf") -> list[Path]:  # noqa: A002  as the option
        """Write the annotation file of each of your own recordings, with what people have checked, and return them.

        Args:
            out: A new folder.
            format: "eaf", "textgrid", "srt", "vtt", "csv" or "txt". A recording that came with an .eaf file always
                gets a copy of that.
        """
        from hydra_node.client.transcribing import parse_format

        self._require_speech()
        from hydra_node.transcription.corrected import write_transcripts

        return write_transcripts(self._collection, Path(out).expanduser(), parse_format(format))

    def remove_recording(self, name: str) -> None:
        """Erase the parts of your own recordings with this `Part.recording`, and their texts. This cannot be undone.

        It is a withdrawal like any other, so it also reaches the jobs and prepared downloads that hold the parts.
        """
        keys = [key for key, each in list(self._collection.state.texts.recordings.items()) if each.name == name]
        if not keys:
            remedy = f"see: hydra-node collection recordings {self.number}"
            raise HydraError(f"collection {self.number} has no recording {name!r}", remedy=remedy)
        self._session.confirm(f"Erase {name!r} from collection {self.number}, with all that people have written of it?")
        for key in keys:
            parts.remove_recording(self._collection, key)

    def set_spoken_consent(self, file: str | Path) -> None:
        """Let people who do not read hear what they agree to, from a recording of at most two minutes."""
        extras.require("sponsor")
        from hydra_node.transcription.pieces import RecordingStream, SoundWindow

        sound, limit = RecordingStream(Path(file).expanduser()), MAX_CONSENT_SECONDS * audio.SAMPLE_RATE
        waveform = SoundWindow(sound.blocks()).read(0, limit + 1)
        if sound.error:
            raise InvalidDataError(f"{sound.file.name}: {sound.error.what}", remedy=sound.error.remedy)
        if not 0 < len(waveform) <= limit:
            raise InvalidDataError(
                f"{sound.file.name} does not last 1 to {MAX_CONSENT_SECONDS} seconds", remedy="record it again"
            )
        parts.set_spoken_consent(self._collection, np.rint(waveform * audio.FULL_SCALE).astype(np.int16))

    def _require_speech(self) -> None:
        extras.require("sponsor")
        if self._collection.terms.recording_column is None:
            remedy = "to begin one for your recordings: hydra-node campaign create --archive FOLDER"
            raise HydraError(f"collection {self.number} is not one of speech", remedy=remedy)

    def as_source(self) -> str:
        """Return the name of the collection's data on the command line, such as "campaign:1"."""
        return f"campaign:{self.number}"


def _name_of_folder(model: Path) -> str:
    """Return what a collection's record calls an exported model. Its card names its weights, and so tells two apart."""
    described = b"".join(file.read_bytes() for file in sorted(model.glob("*")) if file.suffix in (".json", ".md"))
    return f"{model.resolve().name} {hashlib.sha256(described).hexdigest()[:8]}"


def list_collections(session: Session) -> list[HostedCollection]:
    """Return a handle for each collection in the session's home, unless that uses another host's network."""
    collections = readable_collections(session)
    return [HostedCollection(session, each, each.number) for each in collections.all()] if collections else []


def find_collection(session: Session, number: int) -> HostedCollection:
    """Return a handle for the collection of the campaign `number`. Raises HydraError if the home has none."""
    require_type("number", number, int)
    collections = readable_collections(session)
    if collection := collections and collections.get(number):
        return HostedCollection(session, collection, collection.number)
    remedy = "on the network's host, see: hydra-node collection list"
    raise HydraError(f"this home has no collection {number}", remedy=remedy)
