"""Close a campaign's collection before the campaign itself, so that the chain still takes all that was accepted."""

from functools import partial

from hydra_node.campaigns.rounds import waiting_uploads
from hydra_node.events import Busy
from hydra_node.networks.own_host import own_collections
from hydra_node.session.session import Session
from hydra_node.system import supervisor
from hydra_node.system.terminal import pluralize

PATIENCE_SECONDS = 60.0
"""How long closing waits for the host's page to hand the next upload to the chain."""


def close_collection(session: Session, campaign: int) -> None:
    """On a host, stop a campaign's collection from taking uploads, and wait until the chain has those that it took.

    An upload that does not get there stays in the collection and in its dataset, without a score or credits.
    """
    collections = own_collections(session.config.home, session.host_key)
    collection = collections and collections.get(campaign)
    if not collection or campaign < collection.state.campaigns[-1]:  # a later campaign goes on with it
        return
    collection.close()
    history = session.signer.history

    def count_waiting() -> int:
        history.refresh()
        return len(waiting_uploads(history, collection))

    def has_fewer_than(count: int) -> bool:
        return count_waiting() < count

    waiting = count_waiting()
    while waiting:
        session.report(Busy(f"waiting for {pluralize(waiting, 'submission')} that people have just sent"))
        before = waiting
        supervisor.poll(partial(has_fewer_than, before), PATIENCE_SECONDS)
        if (waiting := count_waiting()) >= before:
            session.note(f"the collection keeps {pluralize(waiting, 'submission')} that nobody will score")
            return
