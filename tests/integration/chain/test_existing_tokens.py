"""Nodes on a testnet that pays in someone else's token."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hydra_node import JobRequest
from hydra_node.chain.abi.reverts import RevertedError, TokenRefusedError
from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import Staked, Transfer
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import deploy
from hydra_node.chain.contracts.forwarder import find_forwarding
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import LocalChain
from hydra_node.errors import InvalidOptionError
from hydra_node.funds.account import require_tokens
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, WageTerms, ledger_path
from hydra_node.gateway.pay.payouts import Payouts
from hydra_node.jobs.planning.price import parse_reward, quote
from hydra_node.jobs.request import PaymentOptions
from hydra_node.protocol.terms import InvalidTermsError, Offer, check_campaign, default_bond
from hydra_validator.committee.policy import ValidatorPolicy
from tests.support.chain.committee import skip_time
from tests.support.chain.stablecoin import USDC, deploy_stablecoin, set_blocked
from tests.support.validator.scripted_swarm import spec
from tests.support.validator.validators import quiet

pytestmark = pytest.mark.slow


def quote_for(client: ChainClient, reward: str, payment: PaymentOptions):
    plan = SimpleNamespace(spec=spec(steps=40), samples_per_s=100.0, input_bytes=10**6, worst_step_seconds=0.0)
    plan.mean_cost = lambda _machines: 1.0
    return quote(client, JobRequest(model="mlp", data="rows.csv", reward=reward, payment=payment), plan)


def network_with(contract: str, chain: LocalChain, folder: Path) -> ChainClient:
    rpc, wallet = Rpc(chain.rpc_url), Wallet.create()
    rpc.request("anvil_setBalance", wallet.address, hex(10**19))
    sender = Sender(rpc, wallet, folder)
    parameters = Parameters("testnet", token=deploy_stablecoin(sender, contract))
    return ChainClient(rpc, deploy(rpc, sender, folder / "deployment.json", parameters), sender)


@pytest.fixture
def client(anvil: LocalChain, tmp_path: Path) -> ChainClient:
    return network_with("Stablecoin", anvil, tmp_path)


def block(client: ChainClient, account: str, blocked: bool = True) -> None:
    assert client.sender is not None
    set_blocked(client.sender, client.token.address, account, blocked)


def test_reverts_are_explained_in_the_tokens_terms(client: ChainClient) -> None:
    with pytest.raises(RevertedError, match=r"a stake of 0\.5 USDC is under the minimum of 1 USDC"):
        actions.stake(client, Role.VALIDATOR, USDC // 2)
    block(client, client.address)
    with pytest.raises(TokenRefusedError, match=r"account is blocklisted.*USDC.*issuer"):
        actions.stake(client, Role.TRAINER, USDC)


def test_the_tokens_logs_are_not_read(client: ChainClient) -> None:
    actions.stake(client, Role.TRAINER, USDC)
    client.history.refresh()
    assert client.history.find(Staked) and not client.history.find(Transfer)


def test_default_terms_suit_a_faucets_tokens_and_a_default_validator(client: ChainClient) -> None:
    actions.stake(client, Role.VALIDATOR, 15 * USDC)
    skip_time(client, client.stakes.maturity_seconds() + 1)
    client.stakes.mature(client.address)
    skip_time(client, 2)
    price = quote_for(client, "5", PaymentOptions())
    assert (price.terms.stake, default_bond(client), price.offer.window) == (10 * USDC, USDC // 5, 300)
    ValidatorPolicy(client.currency).check_fee(price.offer.validator_fee, 8 * USDC, price.offer.duration, 3600, 10**9)
    with pytest.raises(InvalidOptionError, match=r"at least 0\.000001 USDC for each"):
        quote_for(client, "0.04001", PaymentOptions())


def test_refused_terms_name_the_option_to_change(client: ChainClient) -> None:
    for seconds in (100, 10**7):
        with pytest.raises(InvalidTermsError, match="300 to 2592000 s; change --commit-seconds"):
            check_campaign(
                client,
                Offer(USDC, USDC // 20, seconds, 300),
                CampaignTerms(1, 20, 64, 0, 1280, USDC // 100, invited_only=False),
            )
    actions.stake(client, Role.VALIDATOR, 2 * USDC)
    skip_time(client, client.stakes.maturity_seconds() + 1)
    client.stakes.mature(client.address)
    skip_time(client, 2)
    for payment, advice in (
        (PaymentOptions(window=60), "change --window"),
        (PaymentOptions(min_stake="0.05"), r"allows 0\.1 USDC.*change --min-stake"),
        (PaymentOptions(), "lower --min-stake"),
    ):
        with pytest.raises(InvalidTermsError, match=advice):
            quote_for(client, "1", payment)
    with pytest.raises(InvalidOptionError, match=r"at least 0\.2 USDC; raise --reward"):
        quote_for(client, "0.1", PaymentOptions())
    quote_for(client, "1", PaymentOptions(min_stake="1"))


def test_a_public_chain_gets_neither_the_devnets_reward_nor_its_advice(client: ChainClient) -> None:
    client.deployment = client.deployment.replace(chain_id=84532)
    with pytest.raises(InvalidOptionError, match="pass --reward"):
        parse_reward(client, "")
    with pytest.raises(InvalidOptionError, match=f"send USDC to {client.address} on chain 84532"):
        require_tokens(client, 10**40)


def test_a_blocked_browser_holds_up_nobody_and_is_paid_once_unblocked(client: ChainClient, tmp_path: Path) -> None:
    browsers = [Wallet.create().address.lower() for _ in range(3)]
    with BrowserLedger.opened(ledger_path(client, tmp_path)) as ledger:
        ledger.open_job(1, WageTerms(USDC, commission=0))
        ledger.record(1, 0, GradientWork(dict.fromkeys(browsers, 1)))
        ledger.close_job(1, 1, 3 * USDC)

    def restart_and_pay() -> list[int]:
        with BrowserLedger.opened(ledger_path(client, tmp_path)) as ledger:
            Payouts(client, MagicMock(), ledger, quiet).send_payments()
        return [client.token.balance_of(address) for address in browsers]

    block(client, browsers[0])
    assert restart_and_pay() == [0, USDC, USDC]
    block(client, browsers[0], False)
    assert restart_and_pay() == restart_and_pay() == [USDC, USDC, USDC]


def test_a_token_that_predates_the_standard_works(anvil: LocalChain, tmp_path: Path) -> None:
    client = network_with("LegacyToken", anvil, tmp_path)
    assert client.currency == Currency("USDT", 6)
    client.token.approve(client.stakes.address, 1)
    actions.stake(client, Role.TRAINER, 5 * USDC)
    assert client.stakes.stake_of(Role.TRAINER, client.address) == 5 * USDC
    actions.transfer(client, Wallet.create().address, USDC)
    with pytest.raises(TokenRefusedError, match="moved nothing"):
        actions.transfer(client, Wallet.create().address, 10**28)


@pytest.mark.parametrize("contract", ["Stablecoin", "LegacyToken"])
def test_a_token_without_permits_has_no_forwarder(contract: str, anvil: LocalChain, tmp_path: Path) -> None:
    assert find_forwarding(network_with(contract, anvil, tmp_path)) is None
