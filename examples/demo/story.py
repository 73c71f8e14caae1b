"""The main demo: a post office misreads two of the ten digits, and strangers are paid to repair that.

The stages only start processes, wait for their events and tell what happens. The verdict comes from the report.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

from examples.demo import digits, report
from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from examples.demo.participants import CRASH_STEP, CRASHING, HOLD_STEP, PARTNER, STEPS, Part, names, playing
from examples.demo.screen import Screen
from examples.demo.time_warp import TimeWarp
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.models.exported.script import script_command
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.campaigns.invitations import invitations
from hydra_node.system import filesystem
from hydra_node.system.processes import KILL
from hydra_node.system.supervisor import Event, ProcessFailedError

VALIDATOR_STAKE = "300 HYDRA"
TRAINER_STAKE = "100 HYDRA"
MODEL_FOLDER = "demo-model"
PARAMETERS = Parameters(appeal_seconds=2, grace_seconds=30)
"""The grace period lets the slowest validator vote on any machine. `TimeWarp` skips what is left of it."""


async def run(folder: Path, chain: str, seed: int, screen: Screen) -> dict[str, Any]:
    """Run the demo and return its report, even if a stage fails.

    Args:
        folder: An empty directory for the logs and the participants' files. The model goes beside it.
        chain: As for `Cluster.start`.
        seed: Determines who holds which digits, and the initial weights.
        screen: Shows the progress.
    """

    def on_event(name: str, event: Event) -> None:
        screen.track(name, event)
        if text := describe_incident(name, event):
            screen.stage(text)

    started = time.monotonic()
    trainers = nodes(Part.TRAINER)
    validators = nodes(Part.VALIDATOR)
    contributors = names(Part.CONTRIBUTOR)
    screen.stage("A post office wants to read postcodes. The handwritten digits are real, from scikit-learn.")
    network = Cluster.start(
        folder, trainers, validators, on_event, others=contributors, chain=chain, eager=True, parameters=PARAMETERS
    )
    async with network as cluster:
        screen.offer_dashboard(folder)
        failure = ""
        try:
            await find_the_gap(cluster, seed, screen)
            await collect_data(cluster, screen)
            await train(cluster, screen)
            async with in_background(time_warp(cluster).run()):
                await cluster.exits(SPONSOR, *contributors, *names(Part.TRAINER))
        except ProcessFailedError as error:
            failure = str(error)
            screen.stage(f"The demo cannot go on: {error}")
        result = await asyncio.to_thread(report.compute, cluster, failure)
    if not failure:
        result["command"] = leave_model(folder)
    return {**result, "seed": seed, "wall_s": round(time.monotonic() - started, 1)}


def nodes(part: Part) -> list[Node]:
    """Return the trainers or the validators."""
    return [Node(actor.name, attack=actor.attack) for actor in playing(part)]


def time_warp(cluster: Cluster) -> TimeWarp:
    """Return a clock that waits only for the participants."""

    def has_revealed(validator: str, job: int) -> bool:
        attempts = (cluster[validator].last(kind) for kind in ("revealed", "reveal_refused"))
        return any(attempt and attempt["job"] == job for attempt in attempts)

    def have_all_revealed(job: int) -> bool:
        return all(has_revealed(name, job) for name in names(Part.VALIDATOR))

    return TimeWarp(cluster.client, len(names(Part.CONTRIBUTOR)), have_all_revealed)


async def find_the_gap(cluster: Cluster, seed: int, screen: Screen) -> None:
    """Start the validators and the post office, and wait for the results of the first model."""
    await cluster.start_validators(VALIDATOR_STAKE)
    own = sum(digits.OWN.values())
    screen.stage(f"The demo deals it {own} images, with only two 8s and two 9s. It trains a first model alone.")
    partner = cluster.addresses[PARTNER.name]
    await cluster.spawn(Node(SPONSOR), "examples.demo.sponsor", str(cluster.folder), partner, f"--seed={seed}")

    misread = 1 - (await cluster.event(SPONSOR, "before"))["results"]["rare"]
    screen.stage(f"That model, a logistic regression with balanced classes, misreads {misread:.0%} of 8s and 9s.")


async def collect_data(cluster: Cluster, screen: Screen) -> None:
    """Let the contributors submit to the campaign, wait until it is scored, and start the trainers."""
    campaign = (await cluster.event(SPONSOR, "campaign_created"))["campaign"]
    screen.stage("The post office offers HYDRA tokens for more digits, and invites a school to write 8s and 9s.")
    contributors = names(Part.CONTRIBUTOR)
    async with in_background(time_warp(cluster).run()):  # it also refreshes the history
        await cluster.until(lambda: invitations(cluster.client.history, campaign), "the invitation")
        for name in contributors:
            file = cluster.folder / f"{name}.npz"
            await cluster.spawn(
                Node(name), NODE, "data", "submit", f"--campaign={campaign}", f"--file={file}", "--wait", "--yes"
            )
        await cluster.event(SPONSOR, "replicated")
        screen.stage("The school and a library submit true images. Two cheats send copies and lies.")
        screen.stage("Validators check every image and vote on the pay. One of them, idler, only copies votes.")
        dataset = await cluster.event(SPONSOR, "dataset")
    await cluster.start_trainers(TRAINER_STAKE)  # already now, because planning the job uses only one core
    screen.stage(
        f"They accept {dataset['items']} images. The post office pays for training a network, with these added."
    )


async def train(cluster: Cluster, screen: Screen) -> None:
    """Follow the training job to its last step, and kill and restart a trainer on the way."""
    victim = CRASHING.name
    survivor = names(Part.TRAINER)[0]

    def steps_done(name: str) -> int:
        latest = cluster[name].last("step")
        return int(latest["step"]) + 1 if latest else 0

    await cluster.event(victim, "step")
    screen.stage(f"Trainers ann, bob and eve each stake {TRAINER_STAKE}, and share the work of {STEPS} steps.")
    await cluster.until(lambda: steps_done(victim) >= CRASH_STEP, f"step {CRASH_STEP}")
    screen.stage(f"After {steps_done(victim)} steps, {victim} crashes: the demo kills his process. The others go on.")
    cluster.may_fail.add(victim)
    cluster[victim].send_signal(KILL)
    await cluster.exits(victim)
    # He may have contributed to two more steps than he has reported. The one after those is surely without him.
    missed = steps_done(victim) + 3
    await cluster.until(lambda: steps_done(survivor) >= missed, f"a step without {victim}")
    earlier_launch = cluster[victim].last("launch")
    await cluster.kill_and_restart(victim)
    cluster.may_fail.remove(victim)

    def is_back() -> bool:
        return cluster[victim].last("launch") is not earlier_launch

    # So small a job could end before a process has started. But trainers may work only two segments ahead of the last
    # certificate, which needs both honest validators. While one of them is suspended, the job cannot end.
    await cluster.until(lambda: is_back() or steps_done(survivor) >= HOLD_STEP, f"step {HOLD_STEP}")
    with cluster[names(Part.VALIDATOR)[0]].suspended():
        await cluster.until(is_back, f"the return of {victim}")

    await cluster.until(lambda: any(cluster[name].last("trained") for name in names(Part.TRAINER)), "the last step")
    screen.stage("Training is done. Validators vote on the pay, and the post office tests its new model.")


def leave_model(folder: Path) -> str:
    """Replace the previous run's model with the one in the workspace `folder`, and return a command that runs it."""
    model = folder.with_name(MODEL_FOLDER)
    filesystem.discard(model)
    (folder / "model").rename(model)
    sample = model / "0-to-9.npy"
    digits.write_sample(folder / "test.npz", sample)
    return script_command(model, sample)


def describe_incident(name: str, event: Event) -> str:
    """Return a sentence about a trainer's return or expulsion, which come in no fixed order, or else ""."""
    match event:
        case {"event": "joined", "message": str(message)} if message.startswith("rejoined"):
            return f"Trainer {name} is back, and rejoins the job."
        case {"event": "expelled"}:
            return f"Validators recompute each step, and catch {name} forging one. They discard it and expel {name}."
    return ""
