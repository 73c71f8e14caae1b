"""Download the two documents that the chain names for a campaign: the sponsor's policy and the validators' scores."""

from functools import partial

from hydra_node.chain.bindings.events import CampaignOpened, JobOpened
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms
from hydra_node.chain.contracts.lifecycle import opening_event, wrong_kind
from hydra_node.chain.events.store import EventStore
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld import large_nodes
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, MIN_ITEMS, CampaignPolicy, InvalidPolicyError
from hydra_node.protocol.campaigns.scores import Scores

FETCH_TIMEOUT = 10.0
"""The default seconds without progress after which the download of a campaign's policy or scores fails.

It is short, which suits callers that try again later.
"""


def campaign_terms(history: EventStore, campaign: int) -> CampaignTerms:
    """Return a campaign's price, size limits and deposit as the chain records them.

    Raises:
        NoSuchJobError: There is no such campaign, or the number belongs to a training job.
    """
    opened = history.find(CampaignOpened, job_id=campaign)
    if not opened:
        raise wrong_kind(campaign, opening_event(history, campaign).kind)
    return opened[0].terms


def policy_source(history: EventStore, campaign: int) -> tuple[CampaignTerms, JobTerms]:
    """Return the arguments `terms` and `job` of `download_policy` for a campaign, as the chain records them.

    The first has the campaign's price and size limits, and the second the CID and the hash of its policy. Together they
    determine the policy, so the pair can serve as the key of a cache of policies.

    Raises:
        NoSuchJobError: There is no such campaign.
    """
    return campaign_terms(history, campaign), history.find(JobOpened, job_id=campaign)[0].terms


def download_policy(
    ipfs: Blocks, terms: CampaignTerms, job: JobTerms, timeout: float | None = FETCH_TIMEOUT
) -> CampaignPolicy:
    """Download a campaign's policy, verify its hash, and apply the price and item limit from the chain. Blocking.

    `terms` and `job` are the result of `policy_source`.

    Raises:
        StorageError: The policy is unavailable or too large.
        InvalidPolicyError: The policy is malformed or has another hash, or `terms` limit a submission to fewer than
            `MIN_ITEMS` items.
    """
    data = ipfs.cat(Cid.parse(job.spec_cid), MAX_POLICY_BYTES, timeout=timeout)
    policy = CampaignPolicy.from_bytes(data, digest=job.spec_hash)
    if terms.max_items < MIN_ITEMS:
        raise InvalidPolicyError(
            f"a submission may have only {terms.max_items} items", expected=f"at least {MIN_ITEMS}"
        )
    # The chain's terms prevail, or a policy could advertise a price that validators do not pay.
    max_items = min(policy.max_items, terms.max_items)
    return policy.replace(max_items=max_items, price_wei=terms.price)


def download_scores(ipfs: Blocks, evidence_cid: str, timeout: float | None = FETCH_TIMEOUT) -> Scores:
    """Download the validators' scoring report of a campaign, given its CID from the campaign's result. Blocking.

    Raises:
        StorageError: The report is unavailable.
        InvalidScoresError: The report is malformed.
    """
    return Scores.read(large_nodes.read(Cid.parse(evidence_cid), partial(ipfs.block, timeout=timeout)).value)
