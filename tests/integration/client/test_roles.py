"""Every role works through the Python API, in a script and in a notebook."""

import asyncio
import os
import re
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from sklearn.datasets import load_digits

import hydra_validator
from hydra_node import CampaignRequest, Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions, events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.daemon import background
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from tests.support.commands import PASSWORD, save
from tests.support.p2p.peers import until
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow
HYDRA = 10**18


def funded(home: Path, wallet: str, **options: object) -> Client:
    client = Client(Config(home=home, wallet=wallet), password=PASSWORD, **options)
    client.devnet.fund(client.create_wallet(), "1000 HYDRA")
    return client


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[list[Path]]:
    """Two folders for devnets, in which everything is stopped afterward."""
    folders = [tmp_path / "playground", tmp_path / "other"]
    yield folders
    for home in folders:
        for node in home.glob("nodes/*"):
            background.stop(node)
        Client(Config(home=home)).devnet.down()


def test_two_clients_on_two_chains_share_nothing(homes: list[Path], capfd: pytest.CaptureFixture[str]) -> None:
    environment = dict(os.environ)
    for home in homes:
        Client(Config(home=home)).devnet.up(bare=True, port=0)
    ada, ben = funded(homes[0], "ada"), funded(homes[1], "ben")
    ada.stake(10)
    ben.transfer("2.5", ada.address)
    ada.transfer(7, ben.address)
    assert (ada.balance().tokens_wei, ada.balance().stake_wei["trainer"]) == (983 * HYDRA, 10 * HYDRA)
    assert (ben.balance().tokens_wei, ben.balance().stake_wei["trainer"]) == (9975 * HYDRA // 10, 0)
    assert os.environ == environment and capfd.readouterr() == ("", "")


def test_a_node_of_another_chain_or_wallet_is_not_relied_on(homes: list[Path], tmp_path: Path) -> None:
    Client(Config(home=homes[0])).devnet.up(bare=True, port=0)
    ada, ben = funded(homes[0], "ada"), funded(homes[0], "ben")
    other = Client(Config(home=homes[1])).devnet.up(bare=True, port=0, user=ada.address)
    node = WalletNode(ada.session)
    ada.volunteer.start(train=False)
    wanted = CampaignRequest(reference=save(tmp_path / "clean.npz", 0, 100), reward=100)
    elsewhere = replace(ada.config, rpc=other.rpc, deployment=other.deployment, bootstrap=[str(other.peer)])
    for config in (elsewhere, replace(ben.config, data_dir=node.folder)):
        client = Client(config, password=PASSWORD)
        with pytest.raises(HydraError, match="another network or wallet"):
            client.create_campaign(wanted)
        assert not client.campaigns()
    ada.create_campaign(wanted)


def test_canceled_work_signs_nothing_more(homes: list[Path]) -> None:
    """As after Ctrl-C in a notebook, between an approval and the payment that follows it."""
    Client(Config(home=homes[0])).devnet.up(bare=True, port=0)
    ada = funded(homes[0], "ada")
    started, canceled, ended = (threading.Event() for _ in range(3))

    def pay() -> None:
        started.set()
        canceled.wait()
        try:
            ada.stake(10)
        finally:
            ended.set()

    with ada.session.start(lambda _report: asyncio.to_thread(pay)):
        started.wait()
    canceled.set()
    ended.wait()
    assert ada.balance().tokens_wei == 1000 * HYDRA


def test_one_script_plays_every_role(homes: list[Path], tmp_path: Path) -> None:
    table = load_digits(as_frame=True).frame.astype(int)
    table[:300].to_csv(tmp_path / "clean.csv", index=False)
    table[300:500].to_csv(tmp_path / "mine.csv", index=False)
    table[500:550].to_csv(tmp_path / "more.csv", index=False)
    table[600:700].to_csv(tmp_path / "test.csv", index=False)
    Client(Config(home=homes[0])).devnet.up(bare=True, port=0)
    questions: list[str] = []
    sponsor = funded(
        homes[0],
        "sponsor",
        confirm=lambda question: not questions.append(question),  # type: ignore[func-returns-value]
    )
    ada, tom, vera = (funded(homes[0], name) for name in ("ada", "tom", "vera"))

    with hydra_validator.run(vera, stake=900) as validating:
        next(event for event in validating.watch() if event.kind == "staked")
        wanted = CampaignRequest(
            reference=tmp_path / "clean.csv",
            columns=ReadOptions(label="target"),
            reward=100,
            commit_seconds=60,
        )
        campaign = sponsor.create_campaign(wanted)
        assert sponsor.create_campaign(wanted).number == campaign.number and len(questions) == 1
        number = ada.campaign(campaign.number).submit(tmp_path / "mine.csv").number
        assert ada.campaign(campaign.number).submit(tmp_path / "mine.csv").number == number
        assert ada.submission(number).status().state == "revealed"
        with pytest.raises(TimeoutError):
            campaign.wait(timeout=1)
        rows = campaign.export(tmp_path / "bought.parquet")
        score = ada.submission(number).wait()
        accepted = rows - len((tmp_path / "clean.csv").read_text().splitlines()[1:])
        assert score.accepted == accepted > 150 and ada.balance().tokens_wei > 1000 * HYDRA

        training = TrainingOptions(steps=20, lr=0.01, min_trainers=1)
        job = sponsor.create_job(
            JobRequest(
                model="mlp",
                data=[campaign, tmp_path / "more.csv"],
                columns=wanted.columns,
                reward=100,
                training=training,
                early_stopping=False,
            )
        )
        with tom.train(job.number, stake=100) as trainer:
            seen = list(job.watch())
            (done,) = [event for event in trainer.watch() if isinstance(event, events.Done)]
        assert job.verify()
    assert [event.steps for event in seen if isinstance(event, events.Progress)][-1] == 20
    assert done.claimed_wei == done.samples * job.status().rate_per_sample_wei > 0
    assert questions[-1].startswith(f"Publish the data 'campaign:1', the data {str(tmp_path / 'more.csv')!r} and")
    assert sponsor.evaluate(job, test=tmp_path / "test.csv")[0].test == "test.csv"
    assert any(isinstance(event, events.Validated) for event in seen) and job.curve().baseline
    assert job.export(tmp_path / "model").metrics["after"]["accuracy"] > 0.5
    assert [each.state for each in (*ada.campaigns(), *ada.jobs())] == ["settled", "settled"]
    with pytest.raises(HydraError, match="is a campaign"):
        ada.job(campaign.number)


def test_a_trainer_limits_strangers_and_leaves_relaying_to_validators(
    homes: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes: dict[str, PeerNode] = {}
    discover_peers = peer_discovery.discover_peers

    def observe(node: PeerNode, client: ChainClient) -> object:
        nodes[node.peer_id] = node
        return discover_peers(node, client)

    def node_of(operation: Operation[None], started: str) -> PeerNode:
        return next(nodes[event.fields()["peer"]] for event in operation.watch() if event.kind == started)

    monkeypatch.setattr(peer_discovery, "discover_peers", observe)
    Client(Config(home=homes[0])).devnet.up(bare=True, port=0)
    tom, vera = (funded(homes[0], name) for name in ("tom", "vera"))
    with hydra_validator.run(vera, stake=900, no_announce=True) as validating, tom.train(stake=100) as training:
        validator = node_of(validating, "validator_started")
        trainer = node_of(training, "trainer_started")
        assert validator.relay.enabled and not validator.stranger_uploads.limited
        assert trainer.stranger_uploads.limited and not trainer.relay.enabled
        next(event for event in validating.watch() if event.kind == "staked")
        asyncio.run(until(lambda: trainer.partners == {validator.peer_id}))


def test_no_bond_is_left_without_its_reveal(homes: list[Path], tmp_path: Path) -> None:
    """Ada waits for only the first of two submissions, and Ben's listener fails once his bond is at stake."""

    def fail_after_the_commitment(event: events.Event) -> None:
        if event.kind == "committed":
            raise ZeroDivisionError

    files = [save(tmp_path / f"{start}.npz", start, start + 100) for start in range(0, 400, 100)]
    Client(Config(home=homes[0])).devnet.up(bare=True, port=0)
    sponsor, ada, vera = (funded(homes[0], name) for name in ("sponsor", "ada", "vera"))
    ben = funded(homes[0], "ben", on_event=fail_after_the_commitment)
    with hydra_validator.run(vera, stake=900) as validating:
        next(event for event in validating.watch() if event.kind == "staked")
        wanted = CampaignRequest(reference=files[0], reward=100, items=300)
        number = sponsor.create_campaign(wanted).number
        first, second = (ada.campaign(number).submit(file) for file in files[1:3])
        with pytest.raises(ZeroDivisionError):
            ben.campaign(number).submit(files[3])
        sponsor.campaign(number).cancel()
        first.wait()
    assert [each.state for each in (first.status(), second.status(), *ben.submissions())] == ["settled"] * 3


@pytest.mark.usefixtures("homes")
def test_the_notebook_goes_from_a_csv_file_to_a_paid_model(tmp_path: Path) -> None:
    notebook = nbformat.read(ROOT / "examples" / "csv_to_model.ipynb", as_version=4)
    NotebookClient(notebook, timeout=400, resources={"metadata": {"path": tmp_path}}).execute()
    printed = "".join(output.get("text", "") for cell in notebook.cells for output in cell.get("outputs", ()))
    assert float(re.search(r"accuracy: ([\d.]+)", printed)[1]) > 0.8
    assert "certified samples paid" in printed
