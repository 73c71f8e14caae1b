"""A stranger's deployment: its verification, an existing token, and seeds from drand."""

import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import CommitteeDrawn, DrawRequested, JobOpened
from hydra_node.chain.contracts import actions, beacon, lifecycle, plan
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.contracts.deploy import check_parameters, creation_address, deploy
from hydra_node.chain.contracts.verification import trusted_parties, verify
from hydra_node.chain.deployment import InvalidDeploymentError
from hydra_node.chain.enums import Role
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.protocol.terms import InvalidTermsError, Offer, check_campaign
from hydra_validator.watch import ChainMonitor
from tests.support.chain import drand
from tests.support.chain.committee import CAMPAIGN, JOB, skip_time
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import forward, replica
from tests.support.chain.network import Network
from tests.support.chain.stablecoin import USDC, deploy_stablecoin, set_blocked

pytestmark = pytest.mark.smoke
OFFER = replace(JOB, reward=20 * USDC, validator_fee=USDC)
TERMS = replace(CAMPAIGN, price=USDC // 10, bond=USDC, stranger_fee=USDC // 10)


@pytest.fixture(scope="module")
def testnet(anvil_network: Network, tmp_path_factory: pytest.TempPathFactory) -> ChainClient:
    """The deployer's client, which holds all tokens."""
    sender = anvil_network.client().sender
    assert sender is not None
    parameters = plan.Parameters(
        "testnet", token=deploy_stablecoin(sender), drand_key=drand.PUBLIC_KEY, unbond_seconds=7
    )
    deployment = deploy(anvil_network.rpc, sender, tmp_path_factory.mktemp("testnet") / "deployment.json", parameters)
    return ChainClient(anvil_network.rpc, deployment, sender)


def test_a_genuine_deployment_is_verified_and_names_whom_its_users_trust(testnet: ChainClient) -> None:
    verify(testnet.rpc, testnet.deployment)
    said = "\n".join(trusted_parties(testnet))
    assert f"the issuer of the token {testnet.token.address}" in said
    assert "replaced drand's key" in said
    assert "testnet profile: stake counts after 120 s" in said
    assert said.endswith("after 420 s\nthe deployer's choice of 7 for unbond_seconds, which is usually 900")


def test_genuine_code_with_an_extra_controller_is_refused(
    anvil_network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    eve = anvil_network.client()
    assert eve.sender is not None

    def with_eve(name: str, function: str, arguments: tuple[list[str]]) -> bytes:
        return encode_call(name, function, ([*arguments[0], eve.address],) if name == "StakeManager" else arguments)

    monkeypatch.setattr("hydra_node.chain.contracts.deploy.encode_call", with_eve)
    genuine_token = plan.Parameters("public", token=eve.token.address)
    with pytest.raises(InvalidDeploymentError, match="StakeManager has the wrong controllers"):
        verify(eve.rpc, deploy(eve.rpc, eve.sender, tmp_path / "false.json", genuine_token))


def test_only_a_hosted_network_may_have_an_operator(anvil_network: Network, tmp_path: Path) -> None:
    eve = anvil_network.client()
    assert eve.sender is not None
    with_operator = plan.Parameters(token=eve.token.address, operator=eve.address)
    with pytest.raises(InvalidDeploymentError, match="cancel anybody's job"):
        check_parameters(eve.rpc, eve.address, with_operator)
    deployment = deploy(eve.rpc, eve.sender, tmp_path / "operated.json", with_operator)
    with pytest.raises(InvalidDeploymentError, match="cancel anybody's job"):
        verify(eve.rpc, deployment)

    assert deployment.origin is not None
    denial = deployment.origin.replace(parameters=deployment.origin.parameters | {"operator": ZERO_ADDRESS})
    with pytest.raises(InvalidDeploymentError, match="did not create"):
        verify(eve.rpc, deployment.replace(origin=denial))


def test_genuine_runtime_code_of_another_creation_is_refused(testnet: ChainClient) -> None:
    """Other creation code could have written any stake or credit into the storage."""
    origin = testnet.deployment.origin
    assert origin is not None
    planned = plan.contracts_of(origin.factory, origin.parameters)[-1]
    nonce = int(testnet.rpc.request("eth_getTransactionCount", testnet.address, "latest"), 16)
    testnet.send(ContractCall("a twin", None, planned.code))
    twin = creation_address(testnet.address, nonce)
    addresses = testnet.deployment.addresses | {planned.name: twin}
    with pytest.raises(InvalidDeploymentError, match="did not create"):
        verify(testnet.rpc, testnet.deployment.replace(addresses=addresses))


def test_a_first_block_that_hides_events_is_refused(testnet: ChainClient) -> None:
    skip_time(testnet, 5)
    with pytest.raises(InvalidDeploymentError, match="would hide events"):
        verify(testnet.rpc, testnet.deployment.replace(block=testnet.rpc.w3.eth.block_number))


def test_windows_that_end_before_blocks_are_final_are_refused(
    testnet: ChainClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_node.chain.contracts.verification.finality_depth", lambda _: 64)
    for _ in range(6):
        skip_time(testnet, 12)
    with pytest.raises(InvalidDeploymentError, match="--set min_window="):
        verify(testnet.rpc, testnet.deployment)


def test_no_reward_is_left_for_whichever_validator_comes_first(testnet: ChainClient) -> None:
    with pytest.raises(InvalidTermsError, match="no validator's stake has matured"):
        check_campaign(testnet, Offer(OFFER.reward, OFFER.validator_fee, OFFER.duration, OFFER.window), TERMS)


def test_a_blocked_sponsor_collects_its_refund_later(testnet: ChainClient) -> None:
    assert testnet.sender is not None
    job = actions.open_job(testnet, OFFER, TERMS)
    set_blocked(testnet.sender, testnet.token.address, testnet.address)
    testnet.settlements.cancel(job)
    with pytest.raises(RevertedError, match="blocklisted"):
        actions.collect(testnet)
    set_blocked(testnet.sender, testnet.token.address, testnet.address, blocked=False)
    assert [actions.collect(testnet), actions.collect(testnet)] == [OFFER.reward, 0]


def test_lying_relays_can_only_delay_a_draw(testnet: ChainClient, monkeypatch: pytest.MonkeyPatch) -> None:
    actions.stake(testnet, Role.VALIDATOR, 100 * USDC)
    skip_time(testnet, testnet.stakes.maturity_seconds())
    testnet.stakes.mature(testnet.address)
    skip_time(testnet, 2)
    job = actions.open_job(testnet, OFFER, TERMS)
    request = testnet.settlements.advance(job).event(DrawRequested)
    assert 30 < beacon.seed_time(testnet, request) - request.timestamp <= 33
    with (
        drand.drand_relay(lambda number: drand.true_answer(number - 1)) as stale,
        drand.drand_relay(lambda _: b"<html>") as broken,
        drand.drand_relay() as honest,
    ):
        testnet.drand_relays = [stale, broken, "http://127.0.0.1:1"]
        with pytest.raises(beacon.SeedUnavailableError, match="an invalid answer or no answer"):
            beacon.relay(testnet, request)
        with pytest.raises(beacon.SeedUnavailableError):
            beacon.check_relays(testnet)
        assert not lifecycle.advance(testnet, job)
        testnet.drand_relays = [stale, broken, honest]
        assert "drand" in beacon.check_relays(testnet)
        beacon.relay(testnet, request)
        # A block's builder chooses its hash, which therefore must not matter.
        in_another_block = msgspec.structs.replace(request, block_hash=bytes(32))
        assert beacon.seed_after(testnet, request) == beacon.seed_after(testnet, in_another_block)
    assert list(testnet.settlements.advance(job).event(CommitteeDrawn).holders) == [testnet.address] * 18


def test_a_relay_that_never_finishes_is_passed_over(testnet: ChainClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(beacon, "_TIMEOUT", 0.3)
    with drand.stalling_relay(seconds=10) as stalling:
        testnet.drand_relays = [stalling]
        started = time.monotonic()
        with pytest.raises(beacon.SeedUnavailableError, match="no answer"):
            beacon.check_relays(testnet)
        assert time.monotonic() - started < 10


async def test_a_validator_waits_for_a_late_round(testnet: ChainClient) -> None:
    (event,) = testnet.token.transfer(testnet.address, 1).events
    watch = ChainMonitor(testnet, lambda *_: None)
    watch.now = beacon.seed_time(testnet, event)
    refusals = [b"too early"]
    with drand.drand_relay(lambda number: refusals.pop() if refusals else drand.true_answer(number)) as late:
        testnet.drand_relays = [late]
        assert await watch.seed_after(event) == beacon.seed_after(testnet, event)


def test_a_testnet_with_a_devnets_chain_id_survives_lag(
    testnet: ChainClient, anvil_network: Network, tmp_path: Path
) -> None:
    testnet.deployment.save(tmp_path / "deployment.json")
    behind = testnet.rpc.w3.eth.block_number
    job = actions.open_job(testnet, OFFER, TERMS)
    with FaultProxy(anvil_network.url, Plan()) as proxy:
        client = connect(proxy.url, tmp_path / "deployment.json")
        lags = {"eth_getLogs": True, "eth_call": True}
        proxy.plan.rule = lambda each: replica(behind, each) if lags.pop(each.method, False) else forward(each)
        client.history.refresh()
        assert client.history.find(JobOpened, job_id=job)
        assert client.escrow.job_count() == testnet.escrow.job_count()
