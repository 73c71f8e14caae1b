"""Pack a hosted campaign's submissions again from its collection, which alone keeps them once they are scored."""

from collections.abc import Iterable

from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.files import DamagedFileError
from hydra_node.collection.folder import Collection
from hydra_node.datasets import items
from hydra_node.ipfs.blocks import Blocks
from hydra_validator.campaign.payloads import Reveal


def pack_collected(submissions: Iterable[Reveal], collection: Collection, ipfs: Blocks) -> None:
    """Add to `ipfs` the payload of each of some submissions that a `collection` still has. Blocking.

    Raises:
        DamagedFileError: The file of an item is missing or damaged.
    """
    for payload in {each.cid for each in submissions}:
        for upload in collection.state.with_payload(payload)[:1]:
            try:
                ipfs.add(items.pack(list(map(collection.read, upload.rows))))
            except DamagedFileError:
                if not collection.state.uploads[upload.number].withdrawn:  # or its files have been taken out just now
                    raise


def count_erased(submissions: Iterable[Reveal], history: EventStore, collection: Collection | None) -> int:
    """Return how many of some scored submissions are withdrawn, apart from those that a `collection` has again."""
    revoked = (each for each in submissions if history.latest(Revoked, submission_id=each.id))
    return sum(not (collection and collection.state.with_payload(each.cid)) for each in revoked)
