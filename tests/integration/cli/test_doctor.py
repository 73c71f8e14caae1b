"""`hydra-node doctor` and on-chain peer discovery."""

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import pytest

from hydra_node import Client, Config
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.contracts.client import connect
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.devnet import network_file
from hydra_node.machine.diagnostics import check_chain
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.protocol.jobs.registration import stake_up_to
from tests.support.commands import PASSWORD, Command, run_in
from tests.support.sessions import node_in

pytestmark = pytest.mark.slow


def items(text: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(text)["items"]
    return found


def test_doctor_suggests_fixes_on_a_fresh_machine(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        place = f"127.0.0.1:{taken.getsockname()[1]}"
        a_file = tmp_path / "file"
        a_file.touch()
        done = run_in(tmp_path, "doctor", "--json", "--listen", place, "--data-dir", str(a_file))
    assert done.returncode == 1
    problems = {item["check"]: item["problem"] for item in items(done.stdout)}
    assert "is not a directory" in problems["disk"]
    assert "hydra-node wallet new" in problems["keys"]
    assert "hydra-node devnet up" in problems["chain"]
    assert "another port" in problems["port"]


def test_a_devnet_is_healthy(hydra: Command) -> None:
    done = hydra("doctor", "--json")
    assert done.returncode == 0, done.stdout
    assert [item["check"] for item in items(done.stdout)] == [
        "disk",
        "arithmetic",
        "sandbox",
        "gpu",
        "keys",
        "chain",
        "seeds",
        "clock",
        "fees",
        "balance",
        "port",
        "peers",
        "reachable",
    ]


def test_doctor_notices_the_contracts_of_another_release(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    session = Client(Config(home=home, wallet="me")).session
    chain = session.connect(signing=False)
    assert not any(finding.problem for finding in check_chain(chain, session))
    monkeypatch.setattr("hydra_node.chain.contracts.plan.addresses_of", lambda *_: {})  # as after a code change
    assert any("another build" in finding.problem for finding in check_chain(chain, session))


def test_doctor_suggests_funding_an_empty_wallet(hydra: Command) -> None:
    assert hydra("wallet", "new", "poor").returncode == 0
    done = hydra("doctor", "--wallet", "poor", "--json")
    assert done.returncode == 1
    problems = {item["check"]: item["problem"] for item in items(done.stdout) if item["problem"]}
    assert list(problems) == ["balance"]
    assert "poor has 0 HYDRA, and 0 ETH for gas" in problems["balance"]
    assert "hydra-node devnet fund 0x" in problems["balance"]


async def test_doctor_says_why_a_peer_did_not_respond(tmp_path: Path) -> None:
    async with PeerNode.start(Identity.generate()) as node:
        assert node.address is not None
        gone = PeerAddress(node.address.host, node.address.port, Identity.generate().peer_id)
        arguments = ["doctor", "--json", "--bootstrap", str(node.address), "--bootstrap", str(gone)]
        done = await asyncio.to_thread(run_in, tmp_path, *arguments)
    peers = next(item for item in items(done.stdout) if item["check"] == "peers")
    assert peers["ok"] is True
    assert peers["found"].startswith("1 of 2 responded; ")
    assert "another peer answered" in peers["found"]


async def test_peer_discovery_through_the_chain(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    known = network_file.read(home / "devnet")
    assert known is not None
    deployment = home / "devnet" / "deployment.json"
    client = connect(known.rpc, deployment, WalletStore(home / "keystore").load("me", PASSWORD), tmp_path)
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path))
    monkeypatch.setattr(peer_discovery, "REDIAL_SECONDS", 0.5)
    await asyncio.to_thread(stake_up_to, client, HYDRA_TOKEN.parse("10 HYDRA"))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        place = f"127.0.0.1:{free.getsockname()[1]}"
    trainer = node_in(tmp_path, wallet="me", data_dir=tmp_path / "trainer", listen=place, announce="127.0.0.1")
    newcomer = node_in(tmp_path, wallet="you", data_dir=tmp_path / "newcomer")
    async with newcomer.exclusive(connect(known.rpc, deployment)) as (early, _), trainer.exclusive(client) as (host, _):
        assert host.address in await asyncio.to_thread(peer_discovery.announced_peers, client)
        assert not await asyncio.to_thread(peer_discovery.announce, client, host.identity, host.address)
        async with asyncio.timeout(30):
            while not early.node.dht.contacts:  # noqa: ASYNC110  no event signals the DHT join
                await asyncio.sleep(0.1)
        assert host.address in await early.node.resolve(host.peer_id)
        arguments = ["doctor", "--json", "--rpc", known.rpc, "--deployment", str(deployment)]
        done = await asyncio.to_thread(run_in, tmp_path, *arguments)
        assert done.stdout, done.stderr
        assert {item["check"]: item["found"] for item in items(done.stdout)}["peers"] == "1 of 1 responded"
