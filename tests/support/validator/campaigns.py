"""Campaigns on the digits in a `World`, with honest and hostile submissions."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hydra_node.campaigns.contributing.submit import PreparedSubmission, RevealArgs, Submitter, commitment_of
from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.bindings.structs import Lot
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets.items import pack
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from tests.support.chain.committee import stranger_lot
from tests.support.submissions import prepare, read_items
from tests.support.validator.digits_campaign import VIEW
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import OFFER, TERMS, World, digits_files, quiet

BUDGET = OFFER.reward - OFFER.validator_fee
HONEST_PRICES = 102
"""The 120 honest items earn at least this many times the price."""
SALT = bytes(32)


@dataclass
class Campaign:
    """An open campaign, and the files of `digits_files`."""

    world: World
    id: int
    sponsor: Sponsor
    policy: CampaignPolicy
    files: dict[str, Path]

    def data(self, name: str = "honest") -> PreparedSubmission:
        return prepare(self.policy, self.files[name])

    def submitter(self, host: Host, name: str, report: Any = quiet) -> Submitter:
        secrets = SecretStore(self.world.folder / name / "secrets")
        return Submitter(host, self.world.client(name), secrets, self.id, report)

    def dead(self, count: int) -> list[RevealArgs]:
        """Return reveals of CIDs that nobody serves."""
        return [self.data().reveal_args(str(cid_of(b"dead %d" % index))) for index in range(count)]

    async def commit(self, client: ChainClient, reveals: Sequence[RevealArgs]) -> dict[int, RevealArgs]:
        """Commit without storing anything, and return the reveals by submission ID."""
        await asyncio.to_thread(client.token.approve, client.submissions.address, OFFER.reward)
        lots = (stranger_lot(commitment_of(client, self.id, client.address, each, SALT), each[1]) for each in reveals)
        ids = [await asyncio.to_thread(actions.commit_submission, client, self.id, each) for each in lots]
        return dict(zip(ids, reveals, strict=True))

    async def reveal(self, client: ChainClient, committed: dict[int, RevealArgs]) -> None:
        await asyncio.gather(
            *(asyncio.to_thread(client.submissions.reveal, n, *args, SALT) for n, args in committed.items())
        )


def commit_for(client: ChainClient, campaign: int, contributor: str, lot: Lot, signature: bytes) -> int:
    """Pay the fee and bond for a signed `commit_authorization` and return the submission ID."""
    registry = client.submissions
    fee = actions.max_submission_fee(client, campaign, lot.item_count, invited=False)
    deadline = client.escrow.job(campaign).work_end
    with actions.ensure_allowance(client, registry.address, registry.terms(campaign).bond + fee):
        receipt = registry.send("commitFor", campaign, contributor, lot, fee, deadline, signature)
    return receipt.event(Committed).submission_id


async def open_campaign(world: World, host: Host, name: str = "sponsor", **changes: Any) -> Campaign:
    """Open a campaign with the default terms and these changes to its policy."""
    files, sponsor = digits_files(world.folder), Sponsor(host, world.client(name), quiet)
    reference = await sponsor.add(pack(read_items(files["reference"], VIEW)))
    policy = CampaignPolicy(
        price_wei=TERMS.price,
        title="digits", columns=VIEW.columns, reference=str(reference), license="CC0-1.0", consent="I agree.",
        max_items=TERMS.max_items,
    ).replace(**changes)  # fmt: skip
    return Campaign(
        world,
        await sponsor.open_campaign(policy, OFFER, replace(TERMS, price=policy.price_wei)),
        sponsor,
        policy,
        files,
    )
