"""Connect a host's collections with the campaigns that score and pay for them, each of which is one *round*.

A collection outlives its campaigns, and even their chain. Its record names every campaign that has served it, and a
host never gives a number twice, so the chain's history tells which of them are current. The functions go by the last
refresh of that history.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from hydra_node.chain.bindings.events import Committed, JobOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.chain.events.store import EventStore
from hydra_node.collection.entries import Closed, Round, Terms
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import ItemIndex, index_of
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.datasets.campaign_manifest import load_reference
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import own_collections
from hydra_node.protocol.campaigns.budget_queue import free_items, intake_of, wanted_items
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import download_prompts
from hydra_node.session.session import Session
from hydra_node.storage.withdrawals import network_name


def current_campaign(history: EventStore, collection: Collection) -> int | None:
    """Return the ID of a collection's latest campaign, or None if that was on a chain that the host has replaced."""
    latest = collection.state.campaigns[-1]
    return latest if history.latest(JobOpened, job_id=latest) else None


def latest_of(session: Session, campaign: int) -> int:
    """Return the ID of the latest campaign of a campaign's collection or, if this home has none, its own."""
    collections = own_collections(session.config.home, session.host_key)
    collection = collections and collections.get(campaign)
    return collection.state.campaigns[-1] if collection else campaign


def running_campaigns(history: EventStore, collection: Collection) -> list[int]:
    """Return the IDs of those of a collection's campaigns that are on this chain, and have not ended."""
    known = (each for each in collection.state.campaigns if history.latest(JobOpened, job_id=each))
    return [each for each in known if not job_state(history, each).ended_at]


def ended_campaigns(history: EventStore, collection: Collection) -> frozenset[int]:
    """Return the IDs of those of a collection's campaigns that have ended, or were on a chain that is replaced."""
    campaigns = collection.state.campaigns  # first, so that one which begins meanwhile is not among them
    return frozenset(campaigns).difference(running_campaigns(history, collection))


def current_index(history: EventStore, collection: Collection) -> ItemIndex:
    """Return the index of a collection's items, in which those wait that a running campaign has yet to check."""
    return index_of(collection, ended_campaigns(history, collection))


def has_closed(history: EventStore, campaign: int) -> bool:
    """Return whether a campaign takes no more submissions, because it was canceled or its time is over."""
    job = job_state(history, campaign)
    return bool(job.ended_at or job.canceled_at) or history.now >= job.work_end


def has_nothing_to_score(collection: Collection) -> bool:
    """Return whether a collection is closed and holds only an archive, so that no campaign can change its dataset."""
    state = collection.state
    return state.is_closed and bool(state.texts.recordings) and not state.uploads


def waiting_uploads(history: EventStore, collection: Collection) -> list[Upload]:
    """Return the uploads of a collection that no campaign has taken yet."""
    uploads = [each for each in collection.uploads() if each.needs_campaign]
    campaigns = running_campaigns(history, collection) if uploads else []
    committed = {event.commitment.hex() for each in campaigns for event in history.find(Committed, job_id=each)}
    return [each for each in uploads if each.received.commitment not in committed]


def campaign_room(history: EventStore, campaign: int, coming: Sequence[int] = ()) -> int:
    """Return how many more items a campaign can take and pay for, after submissions with the sizes in `coming`."""
    terms, taken = campaign_terms(history, campaign), intake_of(history, campaign)
    room = min(free_items(history, campaign), terms.max_total_items - taken.items) - sum(coming)
    return max(0, room) if taken.submissions + len(coming) < terms.max_submissions else 0


def needs_next_campaign(history: EventStore, collection: Collection, sponsor: str) -> bool:
    """Return whether a collection of the account `sponsor` is open, and no campaign can take what people give to it."""
    state, campaign = collection.state, current_campaign(history, collection)
    latest = state.planned or next(reversed(state.rounds), None) or collection.terms
    if state.is_closed or latest.sponsor != sponsor:
        return False
    if state.planned or campaign is None:
        return True
    room = campaign_room(history, campaign)
    waiting = waiting_uploads(history, collection)
    return not has_closed(history, campaign) and any(each.received.items > room for each in waiting)


def close_if_over(history: EventStore, collection: Collection) -> None:
    """Close a collection whose latest campaign has closed, so that a new chain would not open it again."""

    def decide(state: CollectionState) -> list[Closed]:
        campaign = current_campaign(history, collection)
        is_over = campaign is not None and has_closed(history, campaign)
        return [Closed()] if is_over and not (state.is_closed or state.planned) else []

    if decide(collection.state):
        collection.record(decide)


def open_collection(
    collections: Collections,
    client: ChainClient,
    ipfs: Blocks,
    campaign: int,
    policy: CampaignPolicy,
    *,
    is_bought: bool = False,
) -> Collection:
    """Return the collection that a campaign serves: the one that has planned it, or else its own. Blocking.

    A new one gets the terms, the prompts and the examples of the campaign's `policy`. See `Terms` for `is_bought`.
    """
    opened = opening_event(client.history, campaign)
    plan = (opened.sponsor, opened.terms.spec_hash.hex())

    def is_served(state: CollectionState) -> bool:
        # The plan is read first, because another thread may replace it with the round at any moment.
        planned = state.planned
        is_planned = planned is not None and plan == (planned.sponsor, planned.policy_hash)
        return (is_planned and campaign > state.campaigns[-1]) or campaign in state.campaigns

    collection = next((each for each in collections.all() if is_served(each.state)), None)
    collection = collection or collections.create(replace(_terms(client, campaign, policy), is_bought=is_bought))
    if is_bought and not collection.terms.is_bought:  # an earlier release has written it
        collection.record(lambda _: [replace(collection.terms, is_bought=True)])
    if policy.reference and collection.state.examples is None:
        examples = load_reference(ipfs, policy.columns, Cid.parse(policy.reference))
        collection.add_examples(examples, policy.reference_lineage, policy.reference)
    if policy.prompts and not (collection.state.prompts or is_bought):  # only a host offers them
        collection.change_prompts(download_prompts(ipfs, policy).posted)

    def add_round(state: CollectionState) -> list[Round]:
        if any(each.campaign >= campaign for each in state.rounds):
            return []
        wanted = state.planned.items_wanted if state.planned else wanted_items(client.history, campaign)
        return [
            Round(
                campaign=campaign,
                network=network_name(client),
                sponsor=opened.sponsor,
                policy=policy.to_json().decode(),
                items_wanted=wanted,
                seconds=opened.terms.duration,
                is_invited_only=campaign_terms(client.history, campaign).invited_only,
            )
        ]

    if add_round(collection.state):
        collection.record(add_round)
    return collection


def _terms(client: ChainClient, campaign: int, policy: CampaignPolicy) -> Terms:
    return Terms(
        campaign=campaign,
        network=network_name(client),
        sponsor=opening_event(client.history, campaign).sponsor,
        title=policy.title,
        columns=policy.columns,
        license=policy.license,
        consent=policy.consent,
        languages=policy.languages,
        prompted=policy.prompts.columns if policy.prompts else (),
    )
