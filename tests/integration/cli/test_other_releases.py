"""Commands name the release that a network needs, and still get a user's funds out of an older one."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hydra_node import Client, Config
from hydra_node.campaigns.contributing.submit import commitment_of
from hydra_node.chain.abi import artifacts
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.enums import Role
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.system import release
from tests.support.chain.committee import CAMPAIGN, JOB, decide, form_committee, skip_time, stranger_lot
from tests.support.computers import PASSWORD, Computer, Computers

pytestmark = pytest.mark.slow
HYDRA = 10**18
OLDER = "0.5.0"


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Computers]:
    """A network whose token has other code, and so all of whose contracts have other addresses."""
    load = artifacts.load

    def load_other_code(name: str) -> artifacts.Artifact:
        code = load(name).bytecode
        return replace(load(name), bytecode=code.replace(b"Hydra".hex(), b"Older".hex()))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(artifacts, "load", lambda name: load_other_code(name) if name == "HydraToken" else load(name))
        with Computers.start(tmp_path) as started:
            patch.undo()
            yield started


def stamp(network: Computers, version: str, **more: object) -> None:
    """Make the deployment file one of another release, whose parameters differ. Release 0.5 had no operator."""
    record = network.deployment.to_dict() | {"release": version, **more}
    record["origin"]["parameters"]["obsolete"] = 1
    del record["origin"]["parameters"]["operator"]
    (network.folder / "deployment.json").write_text(json.dumps(record))


def run(user: Computer, *arguments: object, status: int = 0) -> str:
    assert user.start(*arguments).exit_status() == status, user.output
    return user.output


def test_commands_name_the_release_and_who_must_upgrade(network: Computers) -> None:
    user = network.add("user")
    stamp(network, "99.0.0", invented_later=1)
    assert "upgrade this computer to Hydra 99.0" in run(user, "balance", status=2)
    stamp(network, "")
    assert "needs an earlier release of Hydra" in run(user, "unstake", status=2)
    stamp(network, OLDER)
    for command in (["stake-and-train", "--follow"], ["job", "list"], ["stake", 100, "--yes"]):
        assert "this network needs Hydra 0.5" in run(user, *command, status=2)
    assert "its operator must upgrade" in user.output


async def test_funds_come_out_of_an_older_network(network: Computers, monkeypatch: pytest.MonkeyPatch) -> None:
    user = network.add("user")
    wallet = WalletStore(user.home / "keystore", kdf=Kdf.LIGHT).load("me", PASSWORD)
    before = network.client_of(wallet)
    validator = network.client
    funds = before.token.balance_of(wallet.address)
    stamp(network, OLDER)

    def take_part(host: Host) -> None:
        actions.stake(before, Role.TRAINER, 100 * HYDRA)
        job = actions.open_job(validator, JOB, CAMPAIGN)
        form_committee(validator, job)
        peer_discovery.announce(validator, host.identity, host.address)
        revealed = (bytes(32), 10, "bafy")
        commitment = commitment_of(before, job, wallet.address, revealed, bytes(32))
        submission = actions.commit_submission(before, job, stranger_lot(commitment))
        before.submissions.reveal(submission, *revealed, bytes(32))
        tree = RewardTree(job, [Reward(wallet.address.lower(), 5 * HYDRA, bytes(32))])
        published: Any = {"leaves": tree.leaves(), "unknown to later releases": 1}
        document = host.ipfs.put_node(published)
        decide(validator, job, Result(tree.root, tree.total, last=True, penalties=[], evidence_cid=str(document)))
        skip_time(validator, validator.escrow.job(job).appeal_seconds + 1)
        lifecycle.advance(validator, job)

    def get_out() -> None:
        assert "5 HYDRA to claim" in run(user, "balance")
        run(user, "claim")
        run(user, "unstake", 40)
        skip_time(validator, validator.stakes.view("unbondSeconds"))
        run(user, "unstake")

    monkeypatch.setattr(release, "current", lambda: OLDER)  # in this process, which is the old validator's peer
    async with Host.start(network.folder / "validator") as host:
        await asyncio.to_thread(take_part, host)
        spent_on_fee = funds - before.token.balance_of(wallet.address) - 100 * HYDRA - CAMPAIGN.bond
        await asyncio.to_thread(get_out)
    assert before.token.balance_of(wallet.address) == funds - spent_on_fee + 5 * HYDRA - 60 * HYDRA


def test_an_older_network_can_be_left(network: Computers) -> None:
    user = network.add("user")
    before = network.client_of(WalletStore(user.home / "keystore", kdf=Kdf.LIGHT).load("me", PASSWORD))
    funds = before.token.balance_of(before.address)
    actions.stake(before, Role.TRAINER, 100 * HYDRA)
    actions.open_job(before, JOB, CAMPAIGN)
    opening_fee = before.escrow.opening_fee(JOB.reward)
    stamp(network, OLDER)
    assert "holds the unspent part of your 20 HYDRA" in run(user, "leave", "--yes")
    skip_time(network.client, 100 * 86_400)
    assert "pip uninstall" in run(user, "leave", "--yes")
    assert before.token.balance_of(before.address) == funds - opening_fee


def test_a_withdrawal_can_approve_nothing(network: Computers) -> None:
    """A thief could name any contracts in a file that claims an older release."""
    user = network.add("user")
    stamp(network, OLDER)
    config = Config(home=user.home, rpc=network.chain.rpc_url, deployment=network.folder / "deployment.json")
    chain = Client(config, password=PASSWORD).session.for_withdrawal().signer
    with pytest.raises(release.OtherReleaseError):
        actions.stake(chain, Role.TRAINER, 100 * HYDRA)
    with pytest.raises(release.OtherReleaseError):
        chain.token.approve(chain.stakes.address, 1)
