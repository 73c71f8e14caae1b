"""The digits demo: collect handwritten digits and train on them, while participants crash and cheat.

The stages only start processes and wait for their events. The verdict comes from the report, which a separate process
computes from the chain and the block store.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from examples.demo.data import MAX_PIXEL, digits_scenario
from examples.demo.participants import PARTICIPANTS, Actor, of_kind
from examples.demo.screen import Screen, hydra_node_command
from examples.demo.supervision import Participant
from examples.demo.time_warp import TimeWarp
from hydra_node.system.filesystem import write_private
from hydra_node.system.supervisor import Event, ProcessFailedError

STEPS = 160
CHEAT_FROM_STEP = 40  # by then a segment is certified, from which the others will continue
VALIDATOR_STAKE = "300 HYDRA"
TRAINER_STAKE = "120 HYDRA"
LICENSE = "--licence=CC0-1.0"
CAMPAIGN_TERMS = (
    "--title=handwritten digits",
    "--classes=10",
    f"--scale={MAX_PIXEL}",
    "--reward=1000 HYDRA",
    "--items=1000",
    "--bond=2 HYDRA",
    "--validator-fee=30 HYDRA",
    "--commit-seconds=90",  # of chain time, which `TimeWarp` advances once everyone has acted
    "--reveal-seconds=30",
    "--window=240",
)
JOB_TERMS = (
    "--model=cnn",
    f"--steps={STEPS}",
    "--batch=192",
    "--lr=3e-3",
    "--validation-split=0",  # the sponsor has a test set of its own
    "--reward=500 HYDRA",
    "--rate=0.005 HYDRA",
    "--min-stake=100 HYDRA",
    "--validator-fee=90 HYDRA",
    "--audit-rate=0.3",  # higher than usual, so that the cheat is caught within this short job
    "--window=120",
)


async def run(folder: Path, chain: str, seed: int, screen: Screen) -> dict[str, Any]:
    """Run the demo and return its report, even if a stage fails.

    Args:
        folder: An empty directory for the logs and the participants' files.
        chain: As for `Cluster.start`.
        seed: Determines the data split and the initial weights.
        screen: Shows the progress.
    """
    started = time.time()
    trainers = nodes(PARTICIPANTS, "trainer")
    validators = nodes(PARTICIPANTS, "validator")
    contributors = [role.name for role in of_kind(PARTICIPANTS, "contributor")]
    screen.stage("the chain starts and the contracts are deployed")
    async with Cluster.start(folder, trainers, validators, screen.event, others=contributors, chain=chain) as cluster:
        dashboard = f"{hydra_node_command()} dashboard --demo {folder}"
        screen.stage(f"to watch it in the browser, from another terminal: {dashboard}")
        try:
            dataset = await collect_data(cluster, PARTICIPANTS, seed, screen)
            await train(cluster, PARTICIPANTS, dataset, seed, screen)
            await cluster.until(partial(_has_trained, cluster), "the last step")
            screen.stage("the job settles and participants claim; another process trains the single-process baseline")
            await _start_report(cluster)
            await settle(cluster)
            await cluster.exits(*contributors, *(node.name for node in trainers))
        except ProcessFailedError as error:
            screen.stage(f"stage failed: {error}")
            cluster.may_fail.update(cluster.participants.keys() - {"report"})
        screen.stage("the report is computed from the chain and the block store")
        return await compute_report(cluster, PARTICIPANTS, started)


def nodes(roles: Sequence[Actor], kind: str) -> list[Node]:
    """Return the trainers or the validators, with the options that make them slow or dishonest."""
    found = []
    for role in of_kind(roles, kind):
        arguments = []
        if role.cpu_limit < 1:
            arguments += ["--cpu-limit", f"{role.cpu_limit:.4f}"]
        attack = role.adversary
        if attack and kind == "trainer":
            attack += f"@{CHEAT_FROM_STEP}"
        found.append(Node(role.name, tuple(arguments), attack=attack))
    return found


async def collect_data(cluster: Cluster, roles: Sequence[Actor], seed: int, screen: Screen) -> str:
    """Run the campaign, and return the CID of the accepted dataset."""
    data = digits_scenario(seed)
    reference = cluster.folder / SPONSOR / "reference.npz"
    data.reference.save(reference)
    data.test.save(cluster.folder / "test.npz")

    screen.stage("validators stake; the sponsor opens a campaign for labeled digits")
    await cluster.start_validators(VALIDATOR_STAKE)
    create = ("campaign", "create", f"--reference={reference}", LICENSE, *CAMPAIGN_TERMS, "--yes")
    await cluster.spawn(Node(SPONSOR), NODE, *create)
    campaign = (await cluster.event(SPONSOR, "campaign_created"))["campaign"]

    screen.stage("honest and dishonest contributors commit to their data")
    contributors = of_kind(roles, "contributor")
    copiers = [role.name for role in contributors if role.adversary == "copies"]
    originals = [role.name for role in contributors if role.name not in copiers]
    for group in (originals, copiers):  # of two equal items, the earlier one is paid
        for name in group:
            file = cluster.folder / name / "data.npz"
            data.contributors[name].save(file)
            submit = ("data", "submit", f"--campaign={campaign}", f"--file={file}", LICENSE, "--yes")
            await cluster.spawn(Node(name), NODE, *submit)
        for name in group:
            await cluster.until(partial(_commitment, cluster[name]), f"the commitment of {name}")

    screen.stage("trainers wait for work; contributors reveal; validators fetch, score, commit and reveal")
    time_warp = asyncio.create_task(TimeWarp(cluster.client, len(contributors)).run())
    try:
        await cluster.start_trainers(TRAINER_STAKE)
        dataset = await cluster.event(SPONSOR, "dataset")
    finally:
        time_warp.cancel()
    await cluster.exits(SPONSOR)
    return str(dataset["cid"])


def _commitment(contributor: Participant) -> Event | None:
    return contributor.last("committed") or contributor.last("resumed")  # the latter after a restart


async def train(cluster: Cluster, roles: Sequence[Actor], dataset: str, seed: int, screen: Screen) -> None:
    """Open the training job, and kill and restart a trainer halfway."""
    screen.stage("the accepted data became a dataset; the sponsor opens a training job on it")
    job = (f"--data={dataset}", f"--seed={seed}", f"--min-trainers={len(cluster.trainers)}", *JOB_TERMS)
    await cluster.spawn(Node(SPONSOR), NODE, "job", "create", *job, "--yes")
    await cluster.event(SPONSOR, "job_created")

    screen.stage("trainers train by All-Reduce, peer to peer")
    victims = [cluster[role.name] for role in roles if role.fate]

    def is_halfway() -> bool:
        latest = [victim.last("step") for victim in victims]
        return all(event and event["step"] >= STEPS // 2 for event in latest)

    await cluster.until(is_halfway, "the midpoint")
    for victim in victims:
        screen.stage(f"trainer {victim.name} is killed with SIGKILL and restarted while the others continue")
        await cluster.kill_and_restart(victim.name)


def _has_trained(cluster: Cluster) -> bool:
    return not cluster[SPONSOR].running or any(cluster[node.name].last("trained") for node in cluster.trainers)


async def settle(cluster: Cluster) -> None:
    """Wait until the training job is settled and its sponsor has finished."""
    await cluster.event(SPONSOR, "job_settled")
    await cluster.exits(SPONSOR)


async def _start_report(cluster: Cluster) -> None:
    if "report" not in cluster.participants:
        await cluster.spawn(Node("report"), "examples.demo.report", str(cluster.folder))


async def compute_report(cluster: Cluster, roles: Sequence[Actor], started: float) -> dict[str, Any]:
    """Have another process compute the report. `started` is the demo's start, in Unix time."""
    await _start_report(cluster)
    known = {
        "started": started,
        "processes": len(cluster.participants),
        "peak_memory_bytes": cluster.peak_memory,
        "cast": {role.name: {**asdict(role), "address": cluster.addresses[role.name]} for role in roles},
    }
    write_private(cluster.folder / "run.json", json.dumps(known).encode())
    report: dict[str, Any] = (await cluster.event("report", "report"))["report"]
    return report
