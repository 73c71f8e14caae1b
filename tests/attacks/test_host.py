"""A host is attacked from outside, and by Eve, whom it has invited."""

import asyncio
import contextlib
import socket
import ssl
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests
from eth_account import Account

from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.bindings.events import Declined
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.embedded.jsonrpc import RefusalError
from hydra_node.chain.enums import Role
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting, hosted_url
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.rpc.greeting import NotAMemberError
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.readers import ReadOptions
from hydra_node.hosting import member_api, operator_api
from hydra_node.hosting.members import MEMBER_CREDITS
from hydra_node.networks import membership
from hydra_node.networks.join_link import InvitationLink
from hydra_node.p2p.host import Host
from hydra_node.p2p.transport.handshake import client_context
from hydra_node.session.node import WalletNode
from tests.support import hosting
from tests.support.commands import PASSWORD
from tests.support.computers import eventually
from tests.support.hosting import ANY_PAGE, Hosted
from tests.support.ipfs.hostile import Forger

HYDRA = 10**18
FORBIDDEN = (
    *("evm_mine", "evm_increaseTime", "eth_accounts", "eth_sendTransaction", "debug_traceTransaction"),
    *(operator_api.STATE, operator_api.INVITE, operator_api.ALLOW, operator_api.REMOVE, operator_api.REVOKE),
)


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosting.hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture(scope="module")
def eve(host: Hosted, tmp_path_factory: pytest.TempPathFactory) -> Client:
    return host.member(tmp_path_factory.mktemp("eve"), "eve")


class FakePool:
    """Takes any transaction at once. Mining 20 MB of them would take minutes."""

    def methods(self) -> dict[str, Any]:
        return defaultdict(lambda: lambda *_: "0x0")

    def submit(self, _transaction: object) -> str:
        return "0x"


def signed(wallet: Wallet, rpc: Rpc, **fields: Any) -> str:
    nonce = int(rpc.request("eth_getTransactionCount", wallet.address, "pending"), 16)
    usual = {"gas": 500_000, "gasPrice": 10**9, "nonce": nonce, "chainId": HOSTED_CHAIN}
    return f"0x{wallet.sign_transaction(usual | fields).hex()}"


@pytest.mark.smoke
def test_an_outsider_gets_nothing(host: Hosted, tmp_path_factory: pytest.TempPathFactory) -> None:
    access = hosted_url.access_in(host.owner.config.rpc)
    assert access is not None
    with pytest.raises(NotAMemberError, match="does not know this member"):
        Rpc(replace(access, secret=bytes(32)).url).request("eth_blockNumber")
    guess = InvitationLink(access.host_key, bytes(greeting.INVITATION_SIZE), access.addresses, ANY_PAGE).encode()
    with pytest.raises(NotAMemberError, match="never made it"):
        Client(Config(home=tmp_path_factory.mktemp("outsider")), password=PASSWORD).join(guess)

    page, _, code = host.network.invite().page_link.partition("#class=")
    for path in ("data/campaigns", "%64ata/campaigns", "compute/offer", "compute/files/a", "people/me"):
        for headers in ({}, {"Authorization": f"Bearer {code}"}):
            assert requests.get(page + path, headers=headers).status_code == 401


@pytest.mark.parametrize(
    "garbage", [b"", b"\xff" * 8, greeting.frame(b"[" * 2000), greeting.frame(b'{"secret": "\xff"}')]
)
def test_garbage_ends_only_its_connection(host: Hosted, garbage: bytes) -> None:
    context = client_context()
    context.set_alpn_protocols([greeting.PROTOCOL])
    with context.wrap_socket(socket.create_connection(("127.0.0.1", host.folder.options().port), 60)) as connection:
        connection.sendall(garbage)
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            assert not connection.recv(1)
    assert host.network.status().problems == []
    assert "Traceback" not in host.folder.log_file.read_text()


@pytest.mark.smoke
def test_a_member_can_neither_govern_nor_validate_nor_run_its_own_code(eve: Client) -> None:
    chain = eve.session.signer
    rpc, wallet = chain.rpc, chain.sender.wallet
    for method in FORBIDDEN:
        with pytest.raises(RpcError, match="does not exist"):
            rpc.request(method)
    with pytest.raises(HydraError, match="no validator but its host's"):
        eve.stake(1000, "validator")
    padded = encode_call("StakeManager", "stake", (Role.VALIDATOR, HYDRA)) + bytes(7)
    with pytest.raises(RpcError, match="no validator but its host's"):
        rpc.request("eth_sendRawTransaction", signed(wallet, rpc, to=chain.stakes.address, data=padded))

    blake2_rounds = {"to": f"0x{9:040x}", "data": f"0x{4_000_000:08x}" + "00" * 209}
    endless_constructor = {"data": "0x5b600056"}
    pairing = {"to": f"0x{8:040x}", "data": "0x"}
    for code in (blake2_rounds, pairing, endless_constructor):
        with pytest.raises(RpcError, match="only Hydra's contracts"):
            rpc.request("eth_sendRawTransaction", signed(wallet, rpc, **code))
        for method in ("eth_call", "eth_estimateGas"):
            for fields in (code, code | {"data": "0x", "input": code["data"]}):
                with pytest.raises(RpcError, match="only Hydra's contracts"):
                    rpc.request(method, fields)


def test_only_members_whom_the_host_allows_can_sponsor(host: Hosted, tmp_path: Path) -> None:
    bob = host.member(tmp_path, "Bob B")
    chain = bob.session.signer
    (owner,) = (each.name for each in host.network.members() if each.may_sponsor)
    whom_to_ask = f"ask the host, {owner}, to run: hydra-node host allow 'Bob B'"
    # None of these inputs exists, so any other error would show that they were looked at first.
    with pytest.raises(HydraError, match=whom_to_ask):
        bob.create_job(JobRequest(model="nobody/nothing", data="missing.csv"))
    with pytest.raises(HydraError, match=whom_to_ask):
        bob.create_campaign(CampaignRequest(reference="missing.csv", reward=100))

    job = JobTerms(bytes(32), "cid", 100 * HYDRA, 10 * HYDRA, 600, 60)
    training = TrainingTerms(1, HYDRA, 1, 1, 1)
    campaign = CampaignTerms(1, 1, 64, 0, 1, HYDRA, invited_only=False)
    openings = {
        chain.training.address: encode_call("TrainingRegistry", "openTraining", (job, training, [])),
        chain.submissions.address: encode_call("SubmissionRegistry", "openCampaign", (job, campaign)),
    }
    for contract, data in openings.items():
        raw = signed(chain.sender.wallet, chain.rpc, to=contract, data=data)
        for connection in (chain.rpc, host.owner.session.reader.rpc):
            with pytest.raises(RpcError, match="whom its host allows"):
                connection.request("eth_sendRawTransaction", raw)

    host.network.allow("bob b")
    number = actions.open_job(chain, job, campaign)
    host.network.allow("bob b", may_sponsor=False)
    with pytest.raises(HydraError, match="whom its host allows"):
        actions.open_job(chain, job, training)
    assert chain.escrow.job_count() == number


def test_requests_are_bounded(eve: Client) -> None:
    chain = eve.session.signer
    rpc, wallet = chain.rpc, chain.sender.wallet
    with pytest.raises(RpcError, match="invalid params"):
        rpc.request("eth_getLogs", {"address": [chain.escrow.address], "fromBlock": "0x0", "toBlock": hex(10**6)})
    with pytest.raises(RpcError, match="bytes of data"):
        rpc.request("eth_call", {"to": chain.token.address, "data": "0x" + "00" * (member_api.MAX_CALL_BYTES + 1)})
    with pytest.raises(RpcError, match="gas limit"):
        rpc.request("eth_sendRawTransaction", signed(wallet, rpc, to=wallet.address, gas=member_api.MAX_GAS + 1))
    with pytest.raises(RpcError, match="nonce too high"):
        rpc.request("eth_sendRawTransaction", signed(wallet, rpc, to=wallet.address, nonce=10_000))


def test_a_member_cannot_fill_the_hosts_disk(host: Hosted, tmp_path: Path) -> None:
    chain = host.member(tmp_path, "hoarder").session.signer
    junk = {"to": chain.token.address, "data": bytes(member_api.MAX_CALL_BYTES), "gas": 500_000}
    api = member_api.MemberApi(FakePool(), chain.deployment, host.network._book, member_api.MemberBudget())
    raw = bytes.fromhex(signed(chain.sender.wallet, chain.rpc, **junk)[2:])
    with pytest.raises(RefusalError, match="transactions a day"):
        for _ in range(500):
            api.methods()["eth_sendRawTransaction"](raw)


def test_a_whole_class_joins_at_once(host: Hosted) -> None:
    link = InvitationLink.parse(host.network.invite(uses=70).link)

    def join(number: int) -> int:
        wallet = Wallet.create()
        _, chain = membership.apply_for_membership(link, wallet, f"pupil {number}")
        return chain.token.balance_of(wallet.for_host(link.host_key).address)

    with ThreadPoolExecutor(70) as pool:
        assert list(pool.map(join, range(70))) == [MEMBER_CREDITS * HYDRA] * 70


def test_a_member_cannot_make_more_members_or_more_credits(host: Hosted, eve: Client) -> None:
    chain = eve.session.signer
    puppet = Wallet.from_key(Account.create().key)
    with pytest.raises(RpcError, match="only from the wallets that have joined"):
        chain.rpc.request("eth_sendRawTransaction", signed(puppet, chain.rpc, to=puppet.address))
    with pytest.raises(HydraError, match="only the host can invite"):
        eve.invite()

    eve.transfer(MEMBER_CREDITS, host.owner.address)
    link = host.network.invite(uses=1)
    eve.join(link.link)
    assert eve.balance().tokens_wei == 0
    assert host.network.status().invitations[-1].uses_left == 1


@pytest.mark.smoke
def test_a_removed_member_gets_nothing(host: Hosted, tmp_path_factory: pytest.TempPathFactory) -> None:
    invitation = host.network.invite(uses=30)
    mallory, ann = (Client(Config(home=tmp_path_factory.mktemp("home")), password=PASSWORD) for _ in range(2))
    mallory.join(invitation.link, name="mallory"), ann.join(invitation.link, name="ann")
    chain = mallory.session.signer
    transfer = signed(chain.sender.wallet, chain.rpc, to=ann.address, value=1)
    host.network.remove("mallory")
    with pytest.raises(NotAMemberError, match="removed you"):
        chain.rpc.request("eth_blockNumber")
    with pytest.raises(RpcError, match="only from the wallets that have joined"):
        ann.session.reader.rpc.request("eth_sendRawTransaction", transfer)
    for wallet in ("me", "new"):
        with pytest.raises(NotAMemberError):
            Client(Config(home=mallory.config.home, wallet=wallet), password=PASSWORD).join(invitation.link)
    page, _, code = invitation.page_link.partition("#class=")
    assert requests.post(f"{page}people", json={"code": code, "name": "Mallory", "consent": True}).status_code == 403
    assert ann.balance().tokens_wei == MEMBER_CREDITS * HYDRA


async def test_a_job_of_link_lists_is_declined_and_delays_no_other(host: Hosted, tmp_path: Path) -> None:
    eve = await asyncio.to_thread(host.member, tmp_path, "linker", may_sponsor=True)
    chain = eve.session.signer

    def open_job(node: Host, spec: TrainingSpec) -> int:
        cid = node.ipfs.add(spec.canonical_bytes())
        job = JobTerms(spec.digest(), str(cid), HYDRA, HYDRA // 10, 3600, 172_800)
        return actions.open_job(chain, job, TrainingTerms(1, 100 * HYDRA, spec.steps, spec.min_trainers, spec.seats))

    def reasons_to_decline(number: int) -> list[str]:
        chain.history.refresh()
        return [event.reason for event in chain.history.find(Declined, job_id=number)]

    reference = tmp_path / "rows.csv"
    rows = [f"{number % 2 + number / 200},{number / 100 - number % 2},{'ab'[number % 2]}" for number in range(60)]
    reference.write_text("\n".join(["x,y,label", *rows]))
    request = CampaignRequest(reference=str(reference), columns=ReadOptions(label="label"), reward=500)

    async with WalletNode(eve.session).running(chain) as node:
        forger = Forger(node.store)
        lists = await asyncio.to_thread(forger.link_lists, 16)
        job = await asyncio.to_thread(open_job, node, forger.aliasing_job(lists))
        campaign = await asyncio.to_thread(host.owner.create_campaign, request)
        reasons = await asyncio.to_thread(eventually, lambda: reasons_to_decline(job), "the validator's answer")

    assert "links to a dag-cbor node" in reasons[0]
    assert host.owner.session.reader.escrow.job(campaign.number).started_at
    assert host.network.status().problems == []
