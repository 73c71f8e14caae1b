"""Open the next campaign of a host's collection: to reopen it, to raise its target, or because its last one is gone.

All that a campaign needs is taken from the collection, so this also works on a new chain and on a new machine.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from filelock import FileLock

from hydra_node.campaigns import create, rounds
from hydra_node.campaigns.editing import DEFAULT_DAYS
from hydra_node.campaigns.prompts import count_recordings
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.campaigns.snapshots import count_kept, read_examples
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collection.entries import NextRound
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.state import CollectionState
from hydra_node.datasets.items import Item
from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Listener, Notice
from hydra_node.ipfs.blocks import Blocks
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.session.session import Session

_LOCK_FILE = "next-campaign.lock"
_SAMPLED_ITEMS = 32
_PAY_PERCENT = 95  # of a reward; the rest is the validator's by default


def reopen(session: Session, collection: Collection, items: int | None, hours: float | None, days: int) -> int:
    """Let a collection take uploads for so many `days` from now, and return the ID of its new campaign.

    Args:
        session: The session of the host's owner.
        collection: The collection, which may be open or closed.
        items: How many items it should keep in all.
        hours: The same in hours of speech. Without either, the target stays or, if it is reached, grows by the first.
        days: The days until it closes.

    Raises:
        InvalidOptionError: The collection already keeps that many items.
    """
    if items is not None and hours is not None:
        raise InvalidOptionError("--items and --hours both set the target", remedy="remove one of them")
    if days < 1 or not 0 < (1 if hours is None else hours) < math.inf:
        raise InvalidOptionError("days and hours must be above 0")
    if not takes_uploads(collection):
        what = f"collection {collection.number} is only for an archive, so nobody records for it"
        raise InvalidOptionError(what, remedy="start another collection")
    with FileLock(collection.path / _LOCK_FILE):
        state, kept = collection.state, count_kept(collection)
        if hours is not None:
            items = count_recordings(
                _offered_prompts(collection) or Prompts(_view(collection), (), ()), hours, session.note
            )
        if items is None:
            first = state.rounds[0].items_wanted if state.rounds else create.MIN_DEFAULT_ITEMS
            items = state.items_wanted if state.items_wanted >= kept + MIN_ITEMS else kept + first
        if items <= kept:
            what = f"collection {collection.number} already keeps {kept:,} items, and a target of {items:,} is reached"
            raise InvalidOptionError(what, remedy="give the total that you want, and not how many more")
        return _open_next(session, collection, items, kept, days * 86_400, reopens=True)


def takes_uploads(collection: Collection) -> bool:
    """Return whether a collection says what people are to give, which one that was opened for an archive does not."""
    state = collection.state
    is_unspecified = bool(state.rounds) and not (state.prompts or state.examples or state.uploads)
    return not (is_unspecified and state.is_closed and collection.terms.recording_column)


def continue_if_needed(session: Session, collection: Collection) -> None:
    """Give an open collection of the host's owner a further campaign, if it has none that can take its uploads."""
    client = session.signer
    with FileLock(collection.path / _LOCK_FILE):
        client.history.refresh()
        if rounds.needs_next_campaign(client.history, collection, client.address):
            state, kept = collection.state, count_kept(collection)
            latest = state.planned or next(reversed(state.rounds), None)
            wanted = latest.items_wanted if latest else kept + create.MIN_DEFAULT_ITEMS
            _open_next(
                session, collection, wanted, kept, latest.seconds if latest else DEFAULT_DAYS * 86_400, reopens=False
            )


def _open_next(
    session: Session, collection: Collection, items_wanted: int, kept: int, seconds: int, *, reopens: bool
) -> int:
    client, state = session.signer, collection.state
    session.report(Busy(f"opening collection {collection.number}"))
    client.history.refresh()
    waiting = [each.received.items for each in rounds.waiting_uploads(client.history, collection)]
    wanted = max(max(0, items_wanted - kept) + sum(waiting), create.MIN_DEFAULT_ITEMS)
    examples, lineage = read_examples(collection, session.report)
    earlier = _earlier_policy(collection, lineage)
    prompts = _offered_prompts(collection)
    inputs = create.CampaignInputs(earlier, examples, prompts, wanted, _usual_bytes(collection, earlier, examples))
    request = _request(client, collection, earlier, wanted, seconds)
    planned = create.plan_campaign(session, request, inputs, note=lambda _said_before: None)

    def announce(plan: NextRound, now: CollectionState) -> list[NextRound]:
        if now.is_closed and not reopens:
            raise HydraError(f"collection {collection.number} has just been closed")
        return [] if now.planned == plan and not now.is_closed else [plan]

    def publish(ipfs: Blocks, report: Listener) -> int:
        policy = planned.publish(ipfs)
        plan = NextRound(
            sponsor=client.address, policy_hash=policy.digest().hex(), items_wanted=items_wanted, seconds=seconds
        )
        collection.record(partial(announce, plan))
        key = f"campaign after {state.campaigns[-1]} {plan.policy_hash}"
        number = create.escrow_reward(client, ipfs, policy, planned.offer, planned.terms, key=key)
        client.history.refresh()
        rounds.open_collection(Collections(collection.path.parent.parent), client, ipfs, number, policy)
        report(Notice(f"collection {collection.number} goes on with campaign {number}", job=number))
        return number

    number = create.open_and_follow(session, publish, wait=False)
    # Only now, so that phones never find the collection closed.
    for each in rounds.running_campaigns(client.history, collection):
        if (
            (each != number or collection.state.is_closed)
            and not rounds.has_closed(client.history, each)
            and client.escrow.job(each).sponsor == client.address
        ):
            client.settlements.cancel(each)
    return number


def _view(collection: Collection) -> RowView:
    return RowView(collection.terms.columns)


def _offered_prompts(collection: Collection) -> Prompts | None:
    """Return the prompts that a collection offers, or all if it has retired all, since a policy needs some."""
    posted, retired = collection.read_prompts(), collection.state.retired
    offered = tuple(each for index, each in enumerate(posted) if index not in retired)
    return Prompts(_view(collection), collection.terms.prompted, offered or posted) if posted else None


def _earlier_policy(collection: Collection, lineage: Lineage) -> CampaignPolicy:
    """Return the policy of a collection's latest campaign or, if that was of an earlier release, what its terms say."""
    if known := collection.state.rounds:
        return CampaignPolicy.from_bytes(known[-1].policy.encode()).replace(reference_lineage=lineage)
    fields = {name: getattr(collection.terms, name) for name in ("title", "columns", "license", "consent", "languages")}
    return CampaignPolicy.from_fields(**fields, reference_lineage=lineage, max_items=MIN_ITEMS, price_wei=1)


def _usual_bytes(collection: Collection, earlier: CampaignPolicy, examples: Sequence[Item]) -> float:
    latest = [row for upload in collection.uploads() for row in upload.rows][-_SAMPLED_ITEMS:]
    sizes = list(filter(None, map(len, [*collection.read_intact(latest), *examples])))
    return earlier.usual_item_bytes or (sum(sizes) / len(sizes) if sizes else earlier.view.item_bytes)


def _request(
    client: ChainClient, collection: Collection, earlier: CampaignPolicy, wanted: int, seconds: int
) -> CampaignRequest:
    """Return the request for a campaign with the checks and the price of a collection's `earlier` one."""
    state, source = collection.state, f"campaign:{collection.number}"
    prompts = source if state.prompts else ""
    request = CampaignRequest(reference=source, prompts=prompts, languages=earlier.languages, commit_seconds=seconds)
    if not state.rounds:
        return request
    names = {role: model.name for role, model in earlier.models.items()}
    reward = max(earlier.price_wei * wanted * 100 // _PAY_PERCENT + wanted, client.currency.unit)
    return replace(
        request,
        encoder=names.get("encoder", "none"),
        language_model=names.get("language", "none"),
        invited_only=state.rounds[-1].is_invited_only,
        max_items=earlier.max_items,  # or an upload that waits could be too large
        reward=client.currency.format(reward, "exact"),
    )
