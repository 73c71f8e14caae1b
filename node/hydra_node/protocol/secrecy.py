"""Keep judgments of answers from other judges while their campaign is open, on a chain where submissions are public.

Judges are paid for agreeing, so one who could read earlier judgments would copy them, and no rule of pay could tell.
Every node that holds such a submission therefore *seals* it, and serves it only to validators until the campaign takes
no more. A hosted network needs no seals, since its members cannot read each other's submissions at all.
"""

import math
import time

from hydra_node.chain.bindings.events import JobOpened, Revealed, RoundOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.events.store import EventStore
from hydra_node.ipfs.blockstore import seals
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.protocol.jobs.peer_discovery import validator_ids

_REFRESH_SECONDS = 1.0  # so that refused peers cannot make a node flood its endpoint


def is_secret(history: EventStore, campaign: int) -> bool:
    """Return whether a campaign may still take submissions, so that its sealed ones must stay secret."""
    if not history.latest(JobOpened, job_id=campaign):  # the seal is from another chain
        return False
    job = job_state(history, campaign)
    is_over = job.ended_at or job.canceled_at or history.latest(RoundOpened, job_id=campaign)
    return not is_over and (not job.started_at or history.now < job.work_end)


def find_source(history: EventStore, submission: int, *, is_sealed: bool = False) -> int:
    """Return the ID of a running campaign to which somebody else has given a submission's file before, or 0.

    The submission's own campaign counts only if it `is_sealed`.
    """
    own = None if history.is_hosted else history.latest(Revealed, submission_id=submission)
    if own is None:
        return 0
    others = (each for each in running_jobs(history) if is_sealed or each != own.job_id)
    for campaign in others:
        earlier = history.latest(Revealed, before=own, job_id=campaign, cid=own.cid)
        while earlier and earlier.contributor == own.contributor:  # who may reveal one file several times
            earlier = history.latest(Revealed, before=earlier, job_id=campaign, cid=own.cid)
        if earlier:
            return campaign
    return 0


def seal_payload(host: Host, client: ChainClient, campaign: int, payload: Cid) -> None:
    """Seal a contributor's submission, which its node is about to store. Blocking."""
    guard_seals(host, client)
    seals.seal(host.store, payload, campaign)


def guard_seals(host: Host, client: ChainClient) -> None:
    """Let a node serve its sealed blocks to validators that seal them too, and to all once their campaign closes."""
    refreshed_at = -math.inf

    def may_unseal(peer: PeerId, campaign: int, keeps_seal: bool) -> bool:
        nonlocal refreshed_at
        if time.monotonic() > refreshed_at + _REFRESH_SECONDS:
            client.history.refresh()
            refreshed_at = time.monotonic()
        # Not only the campaign's own validators: a juror must get a file that was also revealed in another campaign.
        return not is_secret(client.history, campaign) or (keeps_seal and peer in validator_ids(client))

    host.exchange.may_unseal = may_unseal
