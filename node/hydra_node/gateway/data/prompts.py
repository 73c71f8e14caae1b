"""A campaign's prompts, and their assignment to phones. Downloads run in the background, so no request waits."""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import TooLargeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.assignment import (
    AnswerLog,
    Answers,
    download_answers,
    most_needed,
    standing_reveals,
    starting_point,
)
from hydra_node.protocol.campaigns.invitations import invitations_used
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.web.cache import DocumentCache

_log = logging.getLogger(__name__)


def prompts_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> Prompts | None:
    """Return a campaign's prompts, or None if it has no valid ones or they are still loading."""
    if policy.prompts is None:
        return None
    # The cache's keys must be hashable, which a policy is not.
    return cache.load(_read_prompts, store, policy.canonical_bytes()).value


def assign(
    cache: DocumentCache,
    store: BlockStore,
    history: EventStore,
    campaign: int,
    policy: CampaignPolicy,
    *,
    contributor: str,
    count: int,
    link_key: str = "",
    answered: Iterable[int] = (),
) -> list[int] | None:
    """Return the indices of the prompts that a contributor should answer next, or None while something is loading.

    Args:
        cache: Runs the downloads.
        store: The gateway's blocks.
        history: The chain's events.
        campaign: Campaign ID.
        policy: The campaign's policy, which has prompts.
        contributor: The contributor's address.
        count: The most prompts to return.
        link_key: The address of the key in its invitation link, if any.
        answered: The prompts that its phone remembers as sent or skipped.
    """
    prompts = prompts_of(cache, store, policy)
    log = cache.load(_new_log, history, campaign).value
    if prompts is None or log is None:
        return None
    reveals = standing_reveals(history, campaign)
    if reveals:
        version = len(history.find(Revealed, job_id=campaign))
        cache.load(_update_log, log, cache, store, policy.canonical_bytes(), version)
    # A stranger who reveals data that nobody has must not keep others waiting.
    invited = invitations_used(history, campaign)
    awaited = [each for each in reveals if each.submission_id in invited or each.contributor == contributor]
    if any(each.submission_id not in log.attempted for each in awaited):
        return None
    answers = [*log.answers(), Answers(contributor, is_invited=False, prompts=frozenset(answered))]
    start = starting_point(history, campaign, contributor, link_key)
    return most_needed(len(prompts), answers, contributor, start, count)


def _read_prompts(ipfs: IpfsClient, store: BlockStore, encoded_policy: bytes) -> Prompts | None:
    policy = CampaignPolicy.from_bytes(encoded_policy)
    assert policy.prompts is not None
    try:
        with _discarding(store, policy.prompts.cid):
            return download_prompts(ipfs, policy)
    except (MalformedSubmissionError, TooLargeError) as error:  # the cache would retry, but these bytes never change
        _log.warning("invalid prompts %s: %s", policy.prompts.cid, error)
        return None


def _new_log(_ipfs: IpfsClient, history: EventStore, campaign: int) -> AnswerLog:
    """One log holds all of a campaign's submissions, or they would push each other out of the cache."""
    return AnswerLog(history, campaign)


def _update_log(
    ipfs: IpfsClient, log: AnswerLog, cache: DocumentCache, store: BlockStore, encoded_policy: bytes, _version: int
) -> None:
    """Read the new submissions. The cache calls this once for each version, and again after an error."""
    prompts = cache.load(_read_prompts, store, encoded_policy).value
    if prompts is None:
        raise HydraError("the prompts are loading again")

    def download(reveal: Revealed) -> frozenset[int]:
        with _discarding(store, reveal.cid):
            return download_answers(ipfs, prompts, reveal)

    unavailable = log.read(download)
    if unavailable:
        raise HydraError(f"{unavailable} submissions are unavailable")


@contextmanager
def _discarding(store: BlockStore, name: str) -> Iterator[None]:
    """Leave no download on disk, because anybody can open campaigns and no budget covers them."""
    cid = Cid.parse(name)
    was_stored = store.has(cid)
    try:
        yield
    finally:
        if not was_stored and store.has(cid) and cid not in store.pins():
            store.discard(cid)
