"""Page data built from a snapshot, without a chain."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.bindings.structs import Campaign, CampaignTerms, Job, Submission, TrainingTerms
from hydra_node.chain.contracts import phases
from hydra_node.chain.contracts.projection import Projection, Rewards, Stake
from hydra_node.chain.enums import Kind, Role, State, SubmissionState
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.dashboard.metrics import render_metrics
from hydra_node.dashboard.nodes import NodeFolder, RunningNode
from hydra_node.dashboard.pages import PAGES, money, overview, swarm
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.progress import Progress, ProgressReader, Step, downsample
from hydra_node.dashboard.snapshot import Balances, Snapshot

HYDRA = 10**18
ADA, BOB = "0x" + "a" * 40, "0x" + "b" * 40
TERMS = CampaignTerms(60, 60, 60, 60, HYDRA, 100, 0, 0, 0, 0)
TRAINING = TrainingTerms(1, 1, 1, 1, 8, 4, 5)


class History:
    """An in-memory fake of EventStore."""

    def __init__(self, *events: Event) -> None:
        self.events = list(events)

    def all(self) -> list[Event]:
        return self.events

    def find(self, name: str, contract: str = "", **args: Any) -> list[Event]:
        fitting = (each for each in self.events if each.name == name and contract in {"", each.contract})
        return [each for each in fitting if all(each.args[key] == value for key, value in args.items())]


def event(contract: str, name: str, **args: Any) -> Event:
    return Event(contract, name, args, 1, b"\1" * 32, b"\2" * 32, 0, 0, 100)


def job(kind: Kind, state: State) -> Job:
    return Job(BOB, kind, state, 10_000, b"", 500 * HYDRA, 0, 0, 0)


def snapshot(*events: Event, now: int = 0, **fields: Any) -> Snapshot:
    """Build a snapshot of one campaign (commit until 100, reveal until 200) with a submission by Ada."""
    held = Projection(
        jobs={1: job(Kind.CAMPAIGN, State.OPEN)},
        campaigns={1: Campaign(TERMS, 100, 200)},
        submissions={7: Submission(1, ADA, SubmissionState.REVEALED, b"", 40, 1)},
        stakes={(Role.TRAINER, ADA): Stake(active=100 * HYDRA)},
        rewards={1: Rewards(b"root", 30 * HYDRA, 250)},
        claimed={(1, ADA): 10 * HYDRA},
    )
    tree = RewardTree(1, [Reward(ADA, 30 * HYDRA, bytes(32))])
    opened = event(
        "JobEscrow", "JobOpened", jobId=1, kind=Kind.CAMPAIGN, sponsor=BOB, amount=500 * HYDRA, specCid="", specHash=b""
    )
    values: dict[str, Any] = {
        "chain_id": 1337,
        "now": now,
        "history": History(opened, *events),
        "projection": held,
        "document": lambda _: None,
        "rewards": lambda _: tree,
        "wallets": {ADA: "ada"},
        "balances": {ADA: Balances(5 * HYDRA, HYDRA)},
    }
    return Snapshot(**values | fields)


@pytest.mark.parametrize(
    ("now", "phase"),
    [
        (99, {"phase": "accepting data", "until": 100}),
        (100, {"phase": "data is being revealed", "until": 200}),
        (200, {"phase": "ended without submissions", "until": None}),
    ],
)
def test_campaign_phase(now: int, phase: dict[str, Any]) -> None:
    assert phase_of(snapshot(now=now), 1) == phase


@pytest.mark.parametrize(
    ("state", "held", "events", "words"),
    [
        (State.OPEN, {}, [], "being prepared"),
        (State.COLLECTING, {"trainings": {1: TRAINING}}, [], "waiting for trainers"),
        (State.COLLECTING, {"trainings": {1: TRAINING}}, ["TrainerJoined"], "training"),
        (
            State.COLLECTING,
            {"trainings": {1: TRAINING}},
            ["TrainerJoined", "RecordPosted"],
            "trained; waiting for validators, there are none",
        ),
        (
            State.COLLECTING,
            {"trainings": {1: TRAINING}, "stakes": {(Role.VALIDATOR, ADA): Stake(active=HYDRA)}},
            ["TrainerJoined", "RecordPosted"],
            "trained; being audited",
        ),
        (
            State.CHALLENGE,
            {"rewards": {1: Rewards(active_at=200)}},
            [],
            f"done; can be disputed until {format_timestamp(200)}",
        ),
        (State.REFUNDED, {}, [], "ended without a result"),
    ],
)
def test_job_phase(state: State, held: dict[str, Any], events: list[str], words: str) -> None:
    history: Any = History(*(event("TrainingRegistry", name, jobId=1, lastStep=TRAINING.steps - 1) for name in events))
    assert str(phases.phase_of(history, Projection(jobs={1: job(Kind.TRAINING, state)}, **held), 100, 1)) == words


def test_pages_serialize_amounts_as_strings() -> None:
    # JavaScript numbers lose precision above 2^53, so amounts must be strings.
    for name, page in PAGES.items():
        text = json.dumps(page(snapshot()))
        assert str(500 * HYDRA) not in text.replace(f'"{500 * HYDRA}"', ""), name


def test_claimable_excludes_claimed_rewards() -> None:
    (account,) = money.page(snapshot())["accounts"]
    assert account["name"] == "ada"
    assert account["claims"] == [{"job": 1, "amount_wei": str(20 * HYDRA), "active_at": 250}]
    assert account["stakes"] == {"trainer": str(100 * HYDRA)}


def test_activity_is_newest_first() -> None:
    caught = event("TrainingRegistry", "TrainerBanned", jobId=2, trainer=ADA, slashed=60 * HYDRA)
    result = [each["text"] for each in overview.page(snapshot(caught))["happened"]]
    assert result == [
        "ada was banned from job 2 for invalid gradients",
        "0xbbbb…bbbb opened a data campaign (ID 1) with 500 HYDRA",
    ]


def test_local_batches_use_on_chain_trainer_names() -> None:
    from hydra_node.p2p.identity import Identity, public_key_of

    peer, other = (str(Identity.from_seed(bytes([seed]) * 32).peer_id) for seed in (1, 2))
    joined = event("TrainingRegistry", "TrainerJoined", jobId=3, trainer=ADA, peerKey=public_key_of(peer))
    steps = (Step(1, shares={peer: 90, other: 38}), Step(2, shares={peer: 128}))
    shares = swarm.page(snapshot(joined, progress=[Progress("tom", 3, steps)]))["shares"]
    assert {each["name"]: each["samples"] for each in shares["peers"]} == {"ada": [90, 128], f"…{other[-6:]}": [38, 0]}


def test_prometheus_metrics() -> None:
    seen = snapshot(
        nodes=[RunningNode("tom", "12D3", (("12D4", "/ip4/10.0.0.2/tcp/1"),), 10, 20)],
        progress=[Progress("tom", 3, (Step(3, accuracy=0.75), Step(4, loss=0.5, samples_per_s=900)))],
    )
    lines = render_metrics(seen).decode().splitlines()
    assert 'hydra_node_sent_bytes_total{node="tom"} 20.0' in lines
    assert 'hydra_training_loss{job="3",node="tom"} 0.5' in lines
    assert 'hydra_training_accuracy{job="3",node="tom"} 0.75' in lines
    assert 'hydra_jobs{kind="campaign",state="open"} 1.0' in lines
    assert 'hydra_account_stake{role="trainer",wallet="ada"} 100.0' in lines


def test_progress_reader_handles_appends_and_partial_lines(tmp_path: Path) -> None:
    path = tmp_path / "training" / "job-3" / "metrics.jsonl"
    path.parent.mkdir(parents=True)
    path.write_text('{"step": 1, "loss": 2.5, "new": true}\n{"step": 2, "lo')
    reader, node = ProgressReader(), [NodeFolder("tom", tmp_path)]
    assert [step.step for step in reader.read(node)[0].steps] == [1]
    with path.open("a") as file:
        file.write('ss": 2.0}\n')
    assert [step.loss for step in reader.read(node)[0].steps] == [2.5, 2.0]


def test_downsample_keeps_the_latest_step() -> None:
    kept = downsample([Step(number) for number in range(1, 1001)], 240)
    assert len(kept) == 200 and kept[-1].step == 1000
    assert downsample([], 240) == ()
