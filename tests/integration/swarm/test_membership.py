"""Who may join a swarm of own loops, and how it goes on when members are lost."""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from hydra_node import Swarm
from hydra_node.allreduce.core.events import MemberEvent, Received
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.allreduce.runtime.rendezvous import Rendezvous
from hydra_node.compute.data.sampler import Sampler
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.swarm import network
from hydra_node.swarm.errors import InvalidSwarmJobError, SetupMismatchError
from tests.support.paths import ROOT
from tests.support.training.loops import (
    BATCH,
    HUNG_SECONDS,
    IMAGES,
    JOB,
    LABELS,
    Loop,
    distance,
    make_model,
    start_member,
)

pytestmark = pytest.mark.slow

ENDLESS = replace(JOB, steps=10**6, min_trainers=1)
PROGRAM = """
import sys
from dataclasses import replace
from hydra_node import Swarm
from tests.integration.swarm.test_membership import ENDLESS, slow_loop
with Swarm.join(replace(ENDLESS, bootstrap=(sys.argv[1],)), folder=sys.argv[2]) as swarm:
    slow_loop().train(swarm)
"""


def slow_loop() -> Loop:
    """It learns so slowly that rounding errors do not grow, however many steps pass while processes start."""
    model = make_model(nn.BatchNorm2d(4).eval())
    schedule = torch.optim.lr_scheduler.ExponentialLR
    return Loop(model, lambda model: torch.optim.Adam(model.parameters(), 1e-3), lambda each: schedule(each, 0.999))


def head_only(seed: int) -> Loop:
    return Loop(make_model(seed=seed), lambda model: torch.optim.SGD(model[-1].parameters()))


DIFFERENCES: dict[str, tuple[Callable[[], Loop], Callable[[], Loop], dict[str, Any]]] = {
    "samples of the dataset": (Loop, lambda: Loop(data=TensorDataset(IMAGES, (LABELS + 1) % 3)), {}),
    "optimizer": (Loop, lambda: Loop(make_optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.2)), {}),
    r"global_batch \(12 here, 24 there": (Loop, Loop, {"global_batch": 12}),
    "layers": (lambda: Loop(make_model(nn.ReLU())), lambda: Loop(make_model(nn.GELU())), {}),
    "parameters that no optimizer updates": (lambda: head_only(0), lambda: head_only(1), {}),
}


@pytest.mark.parametrize("cause", DIFFERENCES)
def test_a_member_with_another_setup_is_refused_by_name(cause: str) -> None:
    first, second, changes = DIFFERENCES[cause]
    loop, started = first(), []

    def after_step(swarm: Swarm) -> bool:
        if swarm.steps and not started:
            started.append(start_member(replace(ENDLESS, **changes), swarm, second().train))
        return bool(started) and started[0].done()

    with Swarm.join(ENDLESS) as swarm:
        loop.train(swarm, after_step)
    with pytest.raises(SetupMismatchError, match=cause):
        started[0].result()
    assert len(swarm.sampler_state.credited) == 1


async def test_only_holders_of_the_secret_are_found() -> None:
    """An outsider sees the key in the DHT. If members contacted it, it would learn the name of their protocol."""
    async with (
        PeerNode.start(Identity.generate()) as first,
        PeerNode.start(Identity.generate(), bootstrap=[PeerAddress.parse(str(first.address))]) as second,
        PeerNode.start(Identity.generate(), bootstrap=[PeerAddress.parse(str(first.address))]) as outsider,
    ):
        mine, theirs, guess = (
            Rendezvous(first, b"secret"),
            Rendezvous(second, b"secret"),
            Rendezvous(outsider, b"other"),
        )
        guess.key = mine.key
        await asyncio.gather(theirs.find(), guess.find())
        assert await mine.find() == [second.peer_id] and len(await first.dht.find(mine.key)) == 3
    assert guess.protocol != mine.protocol and replace(JOB, invitation="x" * 16).secret != JOB.secret
    assert "x" * 16 not in repr(private := replace(JOB, invitation="x" * 16)) + str(private.describe())


@pytest.mark.parametrize("comes_back", [True, False])
def test_training_matches_one_process_when_a_member_is_killed(tmp_path: Path, comes_back: bool) -> None:
    """One of two members is no majority, so the other must either come back or be given up."""
    loop, processes, shares = slow_loop(), [], [0]

    def launch(swarm: Swarm) -> None:
        processes.append(subprocess.Popen([sys.executable, "-c", PROGRAM, swarm.address, str(tmp_path)], cwd=ROOT))

    def after_step(swarm: Swarm) -> bool:
        theirs = sum(sorted(swarm.sampler_state.credited.values())[:-1])
        if theirs >= 50 and len(shares) == 1:
            shares.extend([theirs, swarm.steps])
            processes[0].kill()
            processes[0].wait()
            threading.Thread(target=launch, args=(swarm,)).start() if comes_back else swarm.take_over()
        elif len(shares) > 1 and not comes_back:
            swarm.take_over()  # the step that was under way may have used up the first request
        return len(shares) > 1 and (theirs > shares[1] + 50 if comes_back else swarm.steps > shares[2] + 5)

    try:
        with Swarm.join(ENDLESS) as swarm:
            launch(swarm)
            found, steps = loop.train(swarm, after_step), swarm.steps
    finally:
        for each in processes:
            each.kill()
            each.wait(HUNG_SECONDS)
    plain, sampler = slow_loop(), Sampler(JOB.seed, len(LABELS))
    batches = ([plain.data[i] for i in sampler.indices(step * BATCH, (step + 1) * BATCH)] for step in range(steps))
    assert distance(found, plain.train_alone(batches), slow_loop().values()) < 1e-5


def test_one_side_yields_if_both_sides_of_a_partition_take_over(monkeypatch: pytest.MonkeyPatch) -> None:
    cut, founders, seen, feed = set[str](), set[str](), dict[str, int](), Collective._feed
    job = replace(ENDLESS, min_trainers=2)

    def deliver(collective: Collective, event: MemberEvent) -> None:
        me, view = collective._node.peer_id, collective.view
        if view is not None:
            seen[me] = len(view.members)
            founders.update([me] if view.epoch and len(view.members) == 1 else [])
        if not isinstance(event, Received) or len(founders) == 2 or (event.sender in cut) == (me in cut):
            feed(collective, event)

    def after_step(swarm: Swarm) -> bool:
        if swarm.steps == 5:
            cut.add(first.address.rpartition("/")[2])
        if len(founders) < 2:
            swarm.take_over()
        return len(founders) == 2 and (2 in seen.values() or other.done() or time.monotonic() > deadline)

    monkeypatch.setattr(Collective, "_feed", deliver)
    monkeypatch.setattr(network.NetworkThread, "_on_commit", lambda *_: None)
    deadline = time.monotonic() + HUNG_SECONDS
    with Swarm.join(job) as first:
        other = start_member(job, first, lambda swarm: slow_loop().train(swarm, after_step))
        slow_loop().train(first, after_step)
    other.result(HUNG_SECONDS)
    assert time.monotonic() < deadline


def test_an_invitation_is_neither_empty_nor_shown_in_errors() -> None:
    with pytest.raises(InvalidSwarmJobError, match="invitation"):
        replace(JOB, invitation="")
    protocol = Rendezvous(cast("PeerNode", None), JOB.secret).protocol
    assert protocol[-16:] not in str(RemoteError("peer", protocol, "name", "text"))
