"""`make demo DATA=path`: one paid job on the user's own data, with two trainers and a validator on a private chain."""

import asyncio
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from examples.demo.cluster import SPONSOR, Cluster, Node, with_defaults
from examples.demo.facts import Sources
from examples.demo.screen import Screen
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.models.exported.script import script_command
from hydra_node.system.supervisor import Event, ProcessFailedError

TRAINERS = (Node("ann"), Node("bob"))
VALIDATOR = Node("vera")
STAKE = "100000 HYDRA"  # more than any default job asks for
STALL_SECONDS = 3600.0  # planning is silent while it prepares a large dataset

_OTHER_MODES = ("--local", "--dry-run", "--no-wait")
_UNTOLD = {"busy", "keep_running", "waiting_for_committee", "replicated", "model_pinned", "unserved"}
"""The sponsor's events that only matter on a real network."""


def check_inputs(data: Path, options: Sequence[str], workspace: Path) -> None:
    """Raise InvalidOptionError for the mistakes that `job create` cannot know of, or would report only later."""
    if not data.exists():
        raise InvalidOptionError(f"{data} does not exist", expected="a file or folder of texts, rows, photos or speech")
    for option in (str(data), *options):
        if option in _OTHER_MODES:
            raise InvalidOptionError(f"the demo has no {option}", remedy=f"run: hydra-node job create {option}")
        if Path(option.rpartition("=")[2]).resolve().is_relative_to(workspace.resolve()):
            raise InvalidOptionError(f"an input is in {workspace}, which each run clears", remedy="move it elsewhere")


def new_model_folder(parent: Path, data: Path) -> Path:
    """Return a path that is named after the data and does not exist, so that no earlier model is lost."""
    name = data.resolve().name.partition(".")[0] or "model"
    numbered = (parent / f"{name}-{number}" for number in itertools.count(2))
    return next(path for path in itertools.chain([parent / name], numbered) if not path.exists())


async def run(folder: Path, chain: str, options: Sequence[str], screen: Screen) -> dict[str, Any]:
    """Run a job to its end.

    Args:
        folder: An empty directory for the logs and the participants' files.
        chain: As for `Cluster.start`.
        options: The options of `job create`, with its `--data` and `--out`.
        screen: Shows the progress.

    Returns:
        The folder of the `model`, its validation `metrics`, the `command` that runs it, and `paid_wei` by participant.

    Raises:
        HydraError: `job create` has refused the request, the job cannot start, or a participant has failed.
    """

    def on_event(name: str, event: Event) -> None:
        screen.track(name, event)
        if name == SPONSOR and event["event"] not in _UNTOLD:
            for line in event.get("message", "").splitlines():
                screen.stage(line)
        if event["event"] == "plan":
            screen.stage("That is the plan for a real network. Here, nothing is published, and the tokens are free.")

    screen.stage("Two trainers and a validator start on a private chain. Your data stays on this machine.")
    async with Cluster.start(folder, TRAINERS, [VALIDATOR], on_event, chain=chain, cleanup=True, eager=True) as cluster:
        cluster.stall_seconds = STALL_SECONDS
        screen.offer_dashboard(folder)
        try:
            await cluster.open_job(*with_defaults(options, "--personal-data=keep"), stake=STAKE)  # nothing is published
            await cluster.until(lambda: _has_begun(cluster), "the first step")
            await cluster.exits(SPONSOR, *(node.name for node in TRAINERS))
        except ProcessFailedError:
            _raise_refusal(cluster)
            raise
        await cluster.event(VALIDATOR.name, "collected")
        exported = await cluster.event(SPONSOR, "model")
        await asyncio.to_thread(cluster.client.history.refresh)
        sources = Sources(cluster.client, cluster.ipfs, cluster.addresses)
        paid = {node.name: sources.paid(cluster.addresses[node.name]) for node in (*TRAINERS, VALIDATOR)}
    screen.stage("Paid: " + ", ".join(f"{name} {HYDRA_TOKEN.format(wei)}" for name, wei in paid.items()))
    command = script_command(Path(exported["file"]))
    return {"model": exported["file"], "metrics": exported["metrics"], "command": command, "paid_wei": paid}


def _has_begun(cluster: Cluster) -> bool:
    """Return whether training has begun. Raises HydraError if the job waits for others, since nobody else will come."""
    plan = cluster[SPONSOR].last("plan")
    if plan and plan["spec"]["min_trainers"] > len(TRAINERS):
        raise InvalidOptionError(f"the demo has only {len(TRAINERS)} trainers", remedy="lower --min-trainers")
    for node in (*TRAINERS, VALIDATOR):
        if refusal := cluster[node.name].last("passed_over") or cluster[node.name].last("declined"):
            raise HydraError(f"{node.name} does not take the job: {refusal['message']}")
    return any(cluster[node.name].last("step") for node in TRAINERS)


def _raise_refusal(cluster: Cluster) -> None:
    """If `job create` has ended with an error of its own, raise that in full, and say where its options go."""
    sponsor = cluster.participants.get(SPONSOR)
    if sponsor is None or not sponsor.process.returncode:
        return
    log = "\n" + sponsor.log.read_text(encoding="utf-8", errors="replace")
    for prefix in ("\nhydra-node: ", "\nError: "):
        if prefix in log:
            reason = log.rpartition(prefix)[2].strip()
            raise HydraError(reason, remedy='with make, options go into ARGS="..."' if "--" in reason else "") from None
