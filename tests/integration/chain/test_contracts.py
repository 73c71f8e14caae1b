"""The typed bindings against the real contracts, on every local chain."""

import asyncio
from pathlib import Path

import pytest
from eth_utils.address import to_checksum_address

from examples.demo.waiting import ChainTimeNotReachedError, wait_until
from hydra_node.chain.abi.artifacts import load, names
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import CampaignOpened, JobOpened, JobUpdated, Staked, Transfer, WithdrawRequested
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.enums import Kind, Role, State
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.rpc.errors import WrongChainError
from hydra_node.chain.tx.transactions import ContractCall, InsufficientFundsError
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from tests.support.chain.committee import CAMPAIGN, JOB
from tests.support.chain.network import Network

HYDRA = 10**18


def test_transfer_moves_tokens_and_returns_a_receipt(network: Network) -> None:
    client = network.client(tokens=5 * HYDRA)
    other = Wallet.create().address
    receipt = client.token.transfer(other, 2 * HYDRA)
    assert client.token.balance_of(other) == 2 * HYDRA
    assert client.token.balance_of(client.address) == 3 * HYDRA
    transfer = receipt.event(Transfer)
    assert (transfer.from_, transfer.to, transfer.value) == (client.address, other, 2 * HYDRA)
    assert (transfer.block, transfer.block_hash, transfer.timestamp) == (
        receipt.block,
        receipt.block_hash,
        receipt.timestamp,
    )


def test_creation_receipt_has_a_checksummed_address(network: Network) -> None:
    """Ganache returns lowercase addresses, which other APIs reject."""
    client = network.client()
    assert client.sender is not None
    code = bytes.fromhex(load("Factory").bytecode.removeprefix("0x"))
    created = client.send(ContractCall("creation of Factory", None, code)).contract
    assert created is not None
    assert created == to_checksum_address(created)
    assert int(network.rpc.request("eth_getCode", created, "latest"), 16)


def test_open_job_and_campaign(network: Network) -> None:
    sponsor = network.client(tokens=100 * HYDRA)
    sponsor.token.approve(sponsor.escrow.address, 100 * HYDRA)
    receipt = sponsor.submissions.open_campaign(JOB, CAMPAIGN)
    opened = receipt.event(JobOpened)
    assert opened.kind is Kind.CAMPAIGN and opened.terms == JOB
    job = sponsor.escrow.job(opened.job_id)
    assert (job.sponsor, job.state, job.reward) == (sponsor.address, State.FORMING, JOB.reward)
    assert receipt.event(JobUpdated).job == job
    assert receipt.event(CampaignOpened).terms == sponsor.submissions.terms(opened.job_id) == CAMPAIGN


def test_revert_is_decoded_before_sending(network: Network) -> None:
    client = network.client()
    with pytest.raises(RevertedError) as caught:
        client.token.transfer(network.treasury.address, HYDRA)
    error = caught.value
    assert error.error_name == "ERC20InsufficientBalance"
    assert error.error_args == {"sender": client.address, "balance": 0, "needed": HYDRA}
    assert error.transaction == ""
    assert str(error) == f"HydraToken.transfer reverted: {client.address} has 0 HYDRA and 1 HYDRA are needed"
    assert int(network.rpc.request("eth_getTransactionCount", client.address, "latest"), 16) == 0


def test_nested_revert_is_decoded(network: Network) -> None:
    client = network.client(tokens=HYDRA)
    with pytest.raises(RevertedError) as caught:
        client.stakes.stake(Role.TRAINER, HYDRA)
    assert caught.value.error_name == "ERC20InsufficientAllowance"
    assert caught.value.error_args["spender"] == client.stakes.address


def test_view_revert_is_decoded(network: Network) -> None:
    with pytest.raises(RevertedError) as caught:
        network.client(gas=0).escrow.job(10**9)
    assert caught.value.error_name == "UnknownJob"
    assert caught.value.error_args == {"jobId": 10**9}


def test_staking_by_role(network: Network) -> None:
    client = network.client(tokens=50 * HYDRA)
    client.token.approve(client.stakes.address, 50 * HYDRA)
    staked = client.stakes.stake(Role.TRAINER, 50 * HYDRA).event(Staked)
    assert staked.role is Role.TRAINER
    assert client.stakes.stake_of(Role.TRAINER, client.address) == 50 * HYDRA
    assert client.stakes.stake_of(Role.VALIDATOR, client.address) == 0
    asked = client.stakes.request_withdraw(Role.TRAINER, 50 * HYDRA).event(WithdrawRequested)
    account = client.stakes.account_of(Role.TRAINER, client.address)
    assert (account.unbonding, account.ready_at) == (50 * HYDRA, asked.ready_at)


def test_account_without_gas_raises_insufficient_funds(network: Network) -> None:
    with pytest.raises(InsufficientFundsError, match="gas"):
        network.client(gas=0).token.approve(network.treasury.address, 1)


def test_a_client_without_a_wallet_only_reads(network: Network) -> None:
    reader = ChainClient(network.rpc, network.deployment)
    assert reader.token.total_supply() > 0
    with pytest.raises(HydraError, match="approve needs a wallet"):
        reader.token.approve(network.treasury.address, 1)
    with pytest.raises(HydraError, match="needs a wallet"):
        _ = reader.address


def test_connect_checks_the_chain_and_the_contracts(network: Network, tmp_path: Path) -> None:
    network.deployment.save(tmp_path / "good.json")
    assert connect(network.url, tmp_path / "good.json").token.view("symbol") == "HYDRA"

    other = network.deployment.replace(chain_id=5)
    other.save(tmp_path / "other.json")
    with pytest.raises(WrongChainError, match=f"serves chain {network.rpc.chain_id}; expected chain 5"):
        connect(network.url, tmp_path / "other.json")

    nobody = Wallet.create().address
    addresses = {**network.deployment.addresses, "JobEscrow": nobody}
    Deployment(chain_id=network.rpc.chain_id, block=0, addresses=addresses).save(tmp_path / "gone.json")
    with pytest.raises(InvalidDeploymentError, match=f"there is no JobEscrow at {nobody}"):
        connect(network.url, tmp_path / "gone.json")


def test_address_without_code_raises(network: Network) -> None:
    nobody = Wallet.create().address
    deployment = network.deployment.replace(addresses=network.deployment.addresses | {"HydraToken": nobody})
    with pytest.raises(HydraError, match="no HydraToken at"):
        ChainClient(network.rpc, deployment).token.total_supply()


def test_chain_time_is_the_latest_block_timestamp(network: Network) -> None:
    receipt = network.client(tokens=1).token.transfer(network.treasury.address, 1)
    assert chain_time(network.rpc) == receipt.timestamp
    assert asyncio.run(wait_until(network.rpc, receipt.timestamp, timeout=1)) == receipt.timestamp
    with pytest.raises(ChainTimeNotReachedError, match="check that the chain is producing blocks"):
        asyncio.run(wait_until(network.rpc, receipt.timestamp + 10_000, timeout=0.3))


def test_chain_time_passes_without_transactions(paced_network: Network) -> None:
    now = chain_time(paced_network.rpc)
    assert asyncio.run(wait_until(paced_network.rpc, now + 2, timeout=30)) >= now + 2


def test_the_client_has_every_contract(network: Network) -> None:
    client = ChainClient(network.rpc, network.deployment)
    reached = {
        each.NAME
        for each in (
            client.token,
            client.stakes,
            client.escrow,
            client.submissions,
            client.committees,
            client.training,
            client.voting,
            client.settlements,
        )
    }
    assert reached == set(names()) - {"BlockhashBeacon", "DrandBeacon", "Factory", "Forwarder"}
