"""The main demo: a bank's model is unfair to freelancers, and strangers are paid to repair it.

The stages only start processes, wait for their events and tell what happens. The verdict comes from the report.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

from examples.demo import report, tables
from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from examples.demo.participants import CRASH_STEP, CRASHING, PARTNER, STEPS, Part, names, playing
from examples.demo.screen import Screen, hydra_node_command
from examples.demo.time_warp import TimeWarp
from hydra_node.protocol.campaigns.invitations import invitations
from hydra_node.system.supervisor import Event, ProcessFailedError

VALIDATOR_STAKE = "300 HYDRA"
TRAINER_STAKE = "100 HYDRA"


async def run(folder: Path, chain: str, seed: int, screen: Screen) -> dict[str, Any]:
    """Run the demo and return its report, even if a stage fails.

    Args:
        folder: An empty directory for the logs and the participants' files.
        chain: As for `Cluster.start`.
        seed: Determines the loan records and the initial weights.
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
    screen.stage("A bank wants to predict who repays a loan. Its records are made up for this demo.")
    async with Cluster.start(folder, trainers, validators, on_event, others=contributors, chain=chain) as cluster:
        screen.stage("A private chain is running. To watch it in a browser, run in another terminal:")
        screen.stage(f"  {hydra_node_command()} dashboard --demo {folder}")
        failure = ""
        try:
            await find_the_gap(cluster, seed, screen)
            await collect_data(cluster, screen)
            await train(cluster, screen)
            await cluster.exits(SPONSOR, *contributors, *names(Part.TRAINER))
        except ProcessFailedError as error:
            failure = str(error)
            screen.stage(f"The demo cannot go on: {error}")
        result = await asyncio.to_thread(report.compute, cluster, failure)
    return {**result, "seed": seed, "wall_s": round(time.monotonic() - started, 1)}


def nodes(part: Part) -> list[Node]:
    """Return the trainers or the validators."""
    return [Node(actor.name, attack=actor.attack) for actor in playing(part)]


async def find_the_gap(cluster: Cluster, seed: int, screen: Screen) -> None:
    """Start the validators, the bank and the trainers, and wait for the results of the first model."""
    tables.write(cluster.folder, seed)
    await cluster.start_validators(VALIDATOR_STAKE)
    screen.stage(f"The bank trains a first model by itself, on its own {sum(tables.BANK)} records.")
    partner = cluster.addresses[PARTNER.name]
    await cluster.spawn(Node(SPONSOR), "examples.demo.sponsor", str(cluster.folder), partner, f"--seed={seed}")
    await cluster.start_trainers(TRAINER_STAKE)  # already now, because the bank uses only one core

    results = (await cluster.event(SPONSOR, "before"))["results"]
    refused = 1 - results["groups"][tables.NEGLECTED]
    screen.stage(f"It would refuse {refused:.0%} of the freelancers who repay, because the records have none of them.")


async def collect_data(cluster: Cluster, screen: Screen) -> None:
    """Let the contributors submit to the bank's campaign, and wait until it is scored."""
    campaign = (await cluster.event(SPONSOR, "campaign_created"))["campaign"]
    screen.stage("The bank offers HYDRA tokens for more records, and invites a cooperative of freelancers.")
    contributors = names(Part.CONTRIBUTOR)
    time_warp = asyncio.create_task(TimeWarp(cluster.client, len(contributors)).run())  # it also refreshes the history
    try:
        await cluster.until(lambda: invitations(cluster.client.history, campaign), "the invitation")
        for name in contributors:
            file = cluster.folder / f"{name}.csv"
            await cluster.spawn(
                Node(name), NODE, "data", "submit", f"--campaign={campaign}", f"--file={file}", "--wait", "--yes"
            )
        await cluster.event(SPONSOR, "replicated")
        screen.stage("The cooperative and a credit union submit true records. Two cheats send copies and lies.")
        screen.stage("Validators check every record and vote on the pay. One of them, idler, only copies votes.")
        dataset = await cluster.event(SPONSOR, "dataset")
    finally:
        time_warp.cancel()
    screen.stage(
        f"They accept {dataset['items']} records. The bank pays for the same training again, with these added."
    )


async def train(cluster: Cluster, screen: Screen) -> None:
    """Follow the training job to its last step, and kill and restart a trainer on the way."""
    victim = CRASHING.name

    def steps_done(name: str) -> int:
        latest = cluster[name].last("step")
        return int(latest["step"]) + 1 if latest else 0

    await cluster.event(victim, "step")
    screen.stage(f"Trainers ann, bob and eve each stake {TRAINER_STAKE}, and share the work of {STEPS} steps.")
    await cluster.until(lambda: steps_done(victim) >= CRASH_STEP, f"step {CRASH_STEP}")
    screen.stage(f"After {steps_done(victim)} steps, {victim} crashes: the demo kills his process. The others go on.")
    await cluster.kill_and_restart(victim)

    await cluster.until(lambda: any(cluster[name].last("trained") for name in names(Part.TRAINER)), "the last step")
    screen.stage("Training is done. Validators vote on the pay, and the bank tests its new model.")


def describe_incident(name: str, event: Event) -> str:
    """Return a sentence about a trainer's return or expulsion, which come in no fixed order, or else ""."""
    match event:
        case {"event": "joined", "message": str(message)} if message.startswith("rejoined"):
            return f"Trainer {name} is back, and rejoins the job."
        case {"event": "expelled"}:
            return f"Validators recompute each step, and catch {name} forging one. They discard it and expel {name}."
    return ""
