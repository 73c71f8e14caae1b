"""The relayer's budget."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hydra_node.campaigns.submit import commit_authorization, commit_for
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.structs import JobTerms
from hydra_node.chain.contracts.actions import open_job
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.dashboard import proposals
from hydra_node.dashboard.relayer import Relayer, RelayRefusedError
from hydra_node.dashboard.submissions import StoredSubmission
from tests.support.chain.committee import form_committee
from tests.support.validator.validators import HYDRA, TERMS, WINDOW, World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def test_budget_holds_against_concurrent_requests_and_restarts(world: World) -> None:
    world.fund("relayer")
    client, budget = world.client("relayer"), 5 * TERMS.bond // 2
    campaign = open_job(client, JobTerms(bytes(32), "cid", 10 * HYDRA, HYDRA, 2 * WINDOW, WINDOW), TERMS)
    form_committee(client, campaign)
    relayer, before = Relayer(client, budget), client.token.balance_of(client.address)

    def submit(contributor: int, signer: int) -> None:
        account, commitment = Wallet.from_key(bytes([contributor]) * 32).address, bytes([contributor]) * 32
        stored = StoredSubmission(campaign, account, "a.csv", 1, "", b"", 1, "", b"", b"", 0, b"", commitment)
        message = commit_authorization(client, campaign, account, commitment)
        signature = Wallet.from_key(bytes([signer]) * 32).sign_typed_data(message)
        relayer.send(stored, None, proposals.submit(client, stored, "", sponsored=True).call, signature)

    with pytest.raises(RevertedError, match="invalid signature"):
        submit(1, signer=2)
    submit(1, signer=1)
    with ThreadPoolExecutor() as pool:
        requests = [pool.submit(submit, number, number) for number in (2, 3, 4)]
    assert [isinstance(each.exception(), RelayRefusedError) for each in requests].count(True) == 2
    relayer = Relayer(world.client("relayer"), budget)
    with pytest.raises(RelayRefusedError, match="budget"):
        submit(5, signer=5)
    assert 2 * TERMS.bond < before - client.token.balance_of(client.address) <= budget


def test_front_run_commitment_stays_sponsored(world: World) -> None:
    world.fund("relayer", "attacker")
    client, phone, commitment = world.client("relayer"), Wallet.create(), b"c" * 32
    campaign = open_job(client, JobTerms(bytes(32), "cid", 10 * HYDRA, HYDRA, 2 * WINDOW, WINDOW), TERMS)
    form_committee(client, campaign)
    stored = StoredSubmission(campaign, phone.address, "a.csv", 1, "", b"", 1, "", b"", b"", 0, b"", commitment)
    signature = phone.sign_typed_data(commit_authorization(client, campaign, phone.address, commitment))
    relayer, call = Relayer(client, 2 * TERMS.bond), proposals.submit(client, stored, "", sponsored=True).call
    number = commit_for(world.client("attacker"), campaign, phone.address, commitment, signature)
    assert not relayer.sponsors(stored, number)
    relayer.send(stored, None, call, signature)
    assert relayer.sponsors(stored, number)
