"""The dashboard's slow operations on the recordings that a collection's people write down."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hydra_node.client.client import Client
from hydra_node.collection.parts import RecordingRemovedError
from hydra_node.dashboard.actions import (
    DRAFT,
    FILES,
    OUTPUT,
    Number,
    PageAction,
    enclosed_uploads,
    erasing_outdated_archive,
    pack_download,
    uploaded,
)
from hydra_node.errors import HydraError
from hydra_node.jobs.retraining import request_again
from hydra_node.networks.own_host import readable_collections
from hydra_node.system import filesystem
from hydra_node.transcription import TranscriptFormat


class _OnOneCollection(PageAction):
    """An action on the collection with this `number`."""

    number: Number

    @property
    def task_name(self) -> str:
        return f"{super().task_name}-{self.number}"


class AddRecordings(_OnOneCollection, tag="recordings"):
    """The dashboard's action that adds the upload `archive`, if any, and has the `model` of a job draft what waits."""

    model: Number | None = None
    tier: str = ""

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        collection, archive = client.collection(self.number), uploaded(folder, "archive")
        tiers = [each.strip() for each in self.tier.split(",") if each.strip()]
        added, upload = 0, folder / FILES / "archive"
        if archive:
            with erasing_outdated_archive(folder), enclosed_uploads(folder):
                # An interrupted action runs again, and must not bring back a recording that has been removed since.
                if _last_removal(client, self.number) > upload.stat().st_mtime:
                    raise RecordingRemovedError(self.number)
                added = collection.add_recordings(archive, tiers=tiers)
            filesystem.remove(upload)
        return {"added": added, "drafted": collection.draft(client.job(self.model)) if self.model else 0}


def _last_removal(client: Client, number: int) -> int:
    """Return the Unix time at which a recording was last removed from a collection, or 0."""
    collections = readable_collections(client.session)
    collection = collections and collections.get(number)
    return max(collection.state.texts.removed_at.values(), default=0) if collection else 0


class DownloadTranscripts(_OnOneCollection, tag="transcripts"):
    """The dashboard's action that saves the annotation files of a collection's archive as a zip file."""

    format: TranscriptFormat = TranscriptFormat.EAF

    @property
    def copied_campaigns(self) -> Sequence[int]:
        return [self.number]

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        filesystem.remove(folder / OUTPUT)  # if this run fails, nothing would notice later withdrawals from that
        out = folder / DRAFT / f"hydra-transcripts-{self.number}"
        files = client.collection(self.number).save_transcripts(out, format=self.format)
        pack_download(client, out.with_suffix(".zip"))
        filesystem.remove(out)
        return {"files": len(files)}


class SpeakConsent(_OnOneCollection, tag="consent"):
    """The dashboard's action that lets phones play the upload `consent_sound` beside a collection's consent."""

    spent_fields = ("consent_sound",)

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        if not (file := uploaded(folder, "consent_sound")):
            raise HydraError("choose a recording first")
        client.collection(self.number).set_spoken_consent(file)
        return {}


class TrainAgain(_OnOneCollection, tag="again"):
    """The dashboard's action that opens a job like an `earlier` one, with all texts that a collection has by now."""

    opens_job = True
    earlier: Number
    quick: bool = False

    def run(self, client: Client, folder: Path) -> dict[str, Any]:
        collections = readable_collections(client.session)
        collection = collections and collections.get(self.number)
        if not collection:
            raise HydraError(f"this home has no collection {self.number}")
        notes = folder / f"choice-{self.request_id}"
        for other in set(folder.glob("choice-*")) - {notes}:
            filesystem.remove(other)
        filesystem.private_directory(notes)
        request = request_again(client.session, collection, self.earlier, notes, self.request_id, is_quick=self.quick)
        return {"job": client.create_job(request).number}
