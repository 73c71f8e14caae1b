"""Everything that decodes a campaign's items or runs its models. A validator calls these functions in a sandbox."""

from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.datasets import items, sealing
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.capacity import payload_limit
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.scoring_models.roles import Models
from hydra_validator.campaign.published import load_models, load_reference
from hydra_validator.committee.workers import Store
from hydra_validator.scoring.pieces import using
from hydra_validator.scoring.score import CampaignScore, Submission, check_reference, score_campaign

_TRIAL_ITEMS = 32


class Setting(NamedTuple):
    """A campaign's policy, the store that holds its files, and the address of a Ray cluster or ""."""

    policy: CampaignPolicy
    store: Store
    cluster: str


class StoredSubmission(NamedTuple):
    """A submission whose payload is in the store. `fault` says why there is nothing to score."""

    id: int
    contributor: str
    cid: str = ""
    item_count: int = 0
    keys: sealing.Keys | None = None
    fault: str = ""


class Contents(NamedTuple):
    """What a payload holds, to be compared with what its contributor has revealed."""

    item_count: int
    items_root: bytes


def check_boxes(policy: CampaignPolicy, packed: bytes, max_items: int) -> None:
    """Raise MalformedSubmissionError unless a payload is a sealed one. It needs no keys."""
    sealing.unpack(packed, schema=policy.item_schema, max_items=max_items)


def inspect(policy: CampaignPolicy, packed: bytes, max_items: int, keys: sealing.Keys | None) -> Contents:
    """Decode a payload, with `keys` if it is sealed. Raises MalformedSubmissionError or WrongKeyError."""
    found = _unpack(policy, packed, max_items, keys)
    return Contents(len(found), items.root([items.item_hash(item) for item in found]))


def count_reference(setting: Setting) -> int:
    """Return the number of items in the reference set. Raises MalformedSubmissionError."""
    with setting.store.connect() as ipfs:
        return len(load_reference(ipfs, setting.policy))


def rehearse(setting: Setting) -> float:
    """Validate the reference set, score a part of it, and return the seconds that the models need for one item.

    Raises:
        InvalidReferenceError: Nothing can be measured against the reference.
        UnsupportedModelError: A model is invalid or not trusted.
    """
    policy = setting.policy
    with setting.store.connect() as ipfs:
        models, reference = load_models(ipfs, policy), load_reference(ipfs, policy)
    check_reference(reference, policy.item_schema)
    seconds = models.time_item(policy.item_schema.shape[0])
    _score(setting, models, reference[:_TRIAL_ITEMS], [Submission(0, "", reference[-_TRIAL_ITEMS:])], 0)
    return seconds


def score(setting: Setting, stored: list[StoredSubmission], seed: int) -> CampaignScore:
    """Score submissions, which are in the order of their commits."""
    policy = setting.policy
    with setting.store.connect() as ipfs:
        submissions = [_load(ipfs, policy, each) for each in stored]
        return _score(setting, load_models(ipfs, policy), load_reference(ipfs, policy), submissions, seed)


def _load(ipfs: IpfsClient, policy: CampaignPolicy, stored: StoredSubmission) -> Submission:
    if stored.fault:
        return Submission(stored.id, stored.contributor, (), stored.fault)
    packed = ipfs.cat(Cid.parse(stored.cid), payload_limit(policy.item_schema, stored.item_count))
    return Submission(stored.id, stored.contributor, _unpack(policy, packed, stored.item_count, stored.keys))


def _unpack(policy: CampaignPolicy, packed: bytes, max_items: int, keys: sealing.Keys | None) -> tuple[items.Item, ...]:
    if keys is not None:
        return sealing.unpack(packed, schema=policy.item_schema, max_items=max_items).open(keys)
    # Scoring validates items individually, so one invalid item does not void the submission.
    return items.unpack(packed, schema=policy.item_schema, max_items=max_items, check_items=False).items


def _score(
    setting: Setting, models: Models, reference: Sequence[items.Item], submissions: Sequence[Submission], seed: int
) -> CampaignScore:
    policy = setting.policy
    with using(setting.cluster):
        return score_campaign(
            reference,
            submissions,
            policy.item_schema,
            seed=seed,
            models=models,
            wants=policy.wants,
            max_items_each=policy.max_items_each,
        )
