"""Compare a collection's submissions, and note which of them contradict the others.

The notes are a cache. They are computed anew once an item has arrived, left or been corrected, and change no pay. They
repeat nothing that a contributor has written, so a withdrawal need not erase them.
"""

import hashlib
import logging
from functools import lru_cache
from pathlib import Path

import msgspec

from hydra_node.collection.folder import Collection
from hydra_node.collection.index import IndexedUpload, ItemIndex
from hydra_node.collection.state import Upload, submission_number
from hydra_node.datasets.campaign_manifest import apply_corrections, load_reference
from hydra_node.datasets.items import Item
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.scoring_models.catalog import ScoringModels, require_trusted
from hydra_node.system import extras, filesystem

_FILE = "comparisons.json"

_log = logging.getLogger(__name__)


class SubmissionMarks(msgspec.Struct, frozen=True):
    """How one submission compares with the others. See `ReviewedSubmission`; `notes` are by the item's index."""

    contradicts: str | None = None
    description: str = ""
    notes: dict[int, str] = {}


class Comparisons(msgspec.Struct, frozen=True):
    """The `marks` of a collection's uploads by their first commitments, and a `digest` of all that was compared."""

    digest: str = ""
    marks: dict[str, SubmissionMarks] = {}

    def of(self, upload: Upload) -> SubmissionMarks:
        """Return the marks of an upload, which are empty if it has not been compared."""
        return self.marks.get(_key(upload)) or SubmissionMarks()


def load_comparisons(collection: Collection) -> Comparisons:
    """Return the latest results of `mark_contradictions` for a collection, if there are any."""
    try:
        return _read(collection.path / _FILE, (collection.path / _FILE).stat().st_mtime_ns)
    except FileNotFoundError:
        return Comparisons()


def mark_contradictions(ipfs: Blocks, policy: CampaignPolicy, index: ItemIndex, report: Listener) -> None:
    """Compare the labels or answers of all accepted items, unless that has been done already. Blocking.

    Raises:
        HydraError: The campaign's reference or encoder is unavailable, or a library is not installed.
    """
    collection, terms = index.collection, index.collection.terms
    has_recordings = any(column.kind == "audio" for column in terms.contributed_columns)
    if has_recordings or terms.has_judgments or not (policy.view.classes > 1 or terms.prompted):
        return
    uploads = {
        submission_number(each.submission, terms.campaign): each
        for each in index.listed()
        if any(item.is_accepted for item in each.items)
    }
    compared = [(at, [(item.is_accepted, item.corrections) for item in each.items]) for at, each in uploads.items()]
    digest = hashlib.sha256(msgspec.json.encode(compared)).hexdigest()
    if not uploads or load_comparisons(collection).digest == digest:
        return

    report(Busy("comparing the submissions with each other"))
    with extras.explain_missing_imports():
        from hydra_node.collection.review import comparing  # imports scikit-learn

        models = _load_encoder(ipfs, policy) if comparing.has_comparable_labels(policy.view) else ScoringModels()
    reference = load_reference(ipfs, policy.columns, Cid.parse(policy.reference)) if policy.reference else ()
    bought = {
        number: comparing.Bought(each.upload.received.contributor, _read_items(collection, each))
        for number, each in uploads.items()
    }
    marks = {
        _key(uploads[number].upload): SubmissionMarks(result.contradicts, result.describe(), dict(result.notes))
        for number, result in comparing.compare(policy.view, reference, bought, models, terms.prompted).items()
    }
    filesystem.write_private(collection.path / _FILE, msgspec.json.encode(Comparisons(digest, marks)))
    _read.cache_clear()  # a clock may be too coarse to tell two versions apart


def count_undecided(collection: Collection) -> int:
    """Return how many of a collection's submissions are marked as contradicting, and await the sponsor's decision."""
    comparisons = load_comparisons(collection)
    undecided = (each for each in collection.uploads() if not (each.decided or each.withdrawn))
    return sum(comparisons.of(each).contradicts is not None for each in undecided) if comparisons.marks else 0


def _key(upload: Upload) -> str:
    return f"{upload.received.contributor} {upload.first_commitment}"


@lru_cache(maxsize=4)
def _read(file: Path, _modified_at: int) -> Comparisons:
    try:
        return msgspec.json.decode(filesystem.read_shared(file), type=Comparisons)
    except (msgspec.DecodeError, RecursionError) as error:
        _log.warning("%s is damaged, so the next review compares the submissions again: %s", file, error)
        return Comparisons()


def _read_items(collection: Collection, indexed: IndexedUpload) -> dict[int, Item]:
    """Return the accepted items of an upload by index, as corrected. A damaged one is left out."""
    places = [place for place, each in enumerate(indexed.items) if each.is_accepted]
    found = zip(places, collection.read_intact([indexed.upload.rows[each] for each in places]), strict=True)
    columns = collection.terms.columns
    return {at: apply_corrections(columns, item, indexed.items[at].corrections) for at, item in found if item}


def _load_encoder(ipfs: Blocks, policy: CampaignPolicy) -> ScoringModels:
    files = {}
    if encoder := policy.models.get("encoder"):
        files["encoder"] = {name: ipfs.cat(Cid.parse(cid), encoder.size) for name, cid in encoder.files.items()}
    require_trusted(files)
    return ScoringModels.load(files, policy.view.modality)
