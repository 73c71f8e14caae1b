"""On a public chain, keep what a campaign has bought as a collection at its sponsor's, which needs no chain to be read.

Strangers can send anything, so only accepted items enter, and only once the scores are final.
"""

import time
from itertools import groupby
from operator import itemgetter

from hydra_node.campaigns import rounds
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.review import indexing, recording
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import BOUGHT_FOLDER, ItemState, ReviewLedger
from hydra_node.collection.review.table import write_table
from hydra_node.ipfs.blocks import Blocks
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.session.session import Session


def archive(
    client: ChainClient, ipfs: Blocks, ledger: ReviewLedger, delivery: Delivery, policy: CampaignPolicy
) -> None:
    """Bring the collection of an ended campaign and its sponsor's review up to date with each other. Blocking."""
    assert ledger.bought is not None
    collection = rounds.open_collection(ledger.bought, client, ipfs, delivery.campaign, policy)
    collection.close()
    query = "SELECT * FROM reviewed WHERE campaign = ? AND is_stored AND NOT is_withdrawn ORDER BY submission, item"
    for _, group in groupby(ledger.read(query, delivery.campaign), itemgetter("submission")):
        first, *_ = rows = list(group)
        is_accepted = [row["state"] != ItemState.REJECTED for row in rows]
        if any(is_accepted) and not recording.upload_of(collection.state, first):
            found = [
                item if keeps else b"" for item, keeps in zip(delivery.read(first["payload"]), is_accepted, strict=True)
            ]
            collection.receive(found, first["contributor"], first["payload"], first["commitment"], is_new=False)
    indexing.index(ledger, collection, running=())
    recording.record_news(ledger, collection)
    collection.tidy(time.time())
    write_table(ledger, collection)


def find_archived(session: Session, number: int) -> Collection | None:
    """Return the collection that this home has bought with a campaign on the configured public chain, if it has one."""
    if session.host_key is not None or not session.deployment_file.exists():
        return None
    deployment = Deployment.load(session.deployment_file)
    pattern = f"{deployment.chain_id}-*{deployment.address('JobEscrow')}"
    # A devnet that is reset has the same addresses again, and only its chain could tell which folder is its own.
    folders = list((session.config.home / BOUGHT_FOLDER).glob(pattern))
    return Collections(folders[0]).get(number) if len(folders) == 1 else None
