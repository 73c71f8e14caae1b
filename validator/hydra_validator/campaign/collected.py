"""Pack a hosted campaign's submissions again from its collection, which alone keeps them once they are scored."""

from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.folder import Collection
from hydra_node.datasets import items
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_validator.campaign.payloads import Reveal, reveals_of


def pack_collected(history: EventStore, campaign: int, collection: Collection, ipfs: IpfsClient) -> None:
    """Add to `ipfs` the payload of each of a campaign's submissions that its `collection` still has. Blocking.

    Raises:
        DamagedFileError: The file of an item is missing or damaged.
    """
    state = collection.state
    for payload in {reveal.cid for reveal in reveals_of(history, campaign)}:
        if uploads := state.with_payload(payload):
            ipfs.add(items.pack(list(map(collection.read, uploads[0].rows))))


def withdrawn_since_closing(history: EventStore, campaign: int, collection: Collection | None) -> list[Reveal]:
    """Return the submissions that a campaign has scored although they are withdrawn by now.

    One that its `collection` has again, because the withdrawal was undone, is left out.
    """
    revoked = (each for each in reveals_of(history, campaign) if history.latest(Revoked, submission_id=each.id))
    return [each for each in revoked if not (collection and collection.state.with_payload(each.cid))]
