"""Trainer processes that crash: the swarm goes on without a minority, and otherwise the committee restarts it."""

import asyncio
import contextlib
import shutil
from collections import Counter
from pathlib import Path

import pytest
from eth_utils.abi import function_abi_to_4byte_selector

from hydra_node.chain.abi import artifacts
from hydra_node.p2p.identity import peer_id_of
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS
from hydra_node.protocol.jobs.estimate import trainer_disk_bytes
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.protocol.jobs.registration import unallocated_stake
from tests.support.training.trainers import (
    HYDRA,
    SEGMENT_STEPS,
    STAKE,
    A,
    B,
    C,
    Event,
    TrainerProcess,
    World,
    at,
    begin,
    is_,
    wallet,
)

pytestmark = pytest.mark.slow

D = C + 1
ENDLESS = 100_000
RECORD_BYTES = 4096  # that a step's file has beside its result, with two trainers


async def work_in(trainer: TrainerProcess, launch: int) -> int:
    """Wait until a segment of a launch must have been certified, and return the step at which the launch began."""
    began = await trainer.wait_for(lambda event: event["event"] == "launch" and event["launch"] == launch)
    far_enough = began["steps"] + (LEAD_SEGMENTS + 1) * SEGMENT_STEPS
    await trainer.wait_for(lambda event: at(far_enough)(event) and event["launch"] == launch)
    return int(began["steps"])


async def first_common_step(newcomer: TrainerProcess, other: TrainerProcess) -> Event:
    """Wait until a newcomer contributes, check that it reaches the same state as the other, and return that step."""
    step = await newcomer.wait_for(lambda event: event["event"] == "step" and event["loss"] is not None)
    same = await other.wait_for(lambda event: at(step["step"])(event) and event["launch"] == step["launch"])
    assert (same["step"], same["digest"]) == (step["step"], step["digest"])
    return step


def functions_called(world: World, account: int) -> Counter[str]:
    """Count an account's transactions by the function that they call."""
    names = {
        function_abi_to_4byte_selector(entry): entry["name"]
        for contract in artifacts.names()
        for entry in artifacts.load(contract).entries("function")
    }
    rpc, called = world.client(0).rpc, Counter[str]()
    for number in range(int(rpc.request("eth_blockNumber"), 16) + 1):
        for sent in rpc.request("eth_getBlockByNumber", hex(number), True)["transactions"]:
            if sent["from"].lower() == wallet(account).address.lower():
                called[names[bytes.fromhex(sent["input"][2:10])]] += 1
    return called


def folder_bytes(folder: Path) -> int:
    total = 0
    for file in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # the trainer has just deleted it
            total += file.stat().st_size
    return total


async def test_a_minority_crashes_and_rejoins_without_a_restart(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        # In so long a segment, no step around the crash waits for a certificate.
        job, (first, _, killed) = await begin(world, ENDLESS, A, B, C, segment_steps=100, cpu_limit=0.03)
        await killed.wait_for(at(30))
        await killed.kill()
        last = killed.steps()[-1]["step"]
        await first.wait_for(at(last + 5))
        seconds = [step["seconds"] for step in first.steps()]
        assert max(seconds[last + 1 : last + 6]) < max(seconds[5 : last + 1]) + 1, "the crash cost over a second"

        rejoined = await first_common_step(await world.train(C), first)
        assert rejoined["step"] > last, "the training started anew"
        assert (await asyncio.to_thread(world.head, job)).launch == 1


async def test_a_survivor_continues_from_the_head_and_others_join_it(tmp_path: Path) -> None:
    async with World.start(tmp_path) as world:
        job, (survivor, *majority) = await begin(world, ENDLESS, A, B, C, cpu_limit=0.1)
        await work_in(survivor, launch=1)
        await asyncio.gather(*(trainer.kill() for trainer in majority))
        certified = (await asyncio.to_thread(world.head, job)).step
        assert await work_in(survivor, launch=2) >= certified >= SEGMENT_STEPS
        assert (await asyncio.to_thread(world.head, job)).roster == (wallet(A).address,)

        late = await world.train(D, cpu_limit=0.1)
        assert (await first_common_step(late, survivor))["launch"] == 2

        # One of two is no minority. The swarm resumes if it returns before the committee restarts.
        await late.kill()
        head = await asyncio.to_thread(world.head, job)
        returned = await world.train(D, cpu_limit=0.1)
        assert (await first_common_step(returned, survivor))["step"] >= head.step > SEGMENT_STEPS


async def test_whoever_returns_finishes_the_job_and_all_certified_work_is_paid(tmp_path: Path) -> None:
    steps = 14 * SEGMENT_STEPS
    async with World.start(tmp_path) as world:
        job, trainers = await begin(world, steps, A, B, cpu_limit=0.1)
        journals = {account: tmp_path / f"trainer-{account}" / f"job-{job}" / "journal" for account in (A, B)}
        await work_in(trainers[0], launch=1)
        await asyncio.gather(*(trainer.kill() for trainer in trainers))

        with_journal = await world.train(A, cpu_limit=0.1)
        second = await work_in(with_journal, launch=2)
        await with_journal.kill()
        assert with_journal.steps()[0]["step"] == second >= SEGMENT_STEPS
        assert not any(map(is_("fetching_checkpoint"), with_journal.events))

        shutil.rmtree(journals[B])
        without_journal = await world.train(B)
        fetched = await without_journal.wait_for(is_("fetching_checkpoint"))
        await without_journal.wait_for(is_("trained"))
        kept = await asyncio.to_thread(folder_bytes, journals[B])
        await without_journal.wait_for(is_("awaiting_settlement"))
        assert without_journal.steps()[0]["step"] == fetched["steps"] >= second + SEGMENT_STEPS

        spec, terms = await asyncio.to_thread(load_spec, world.client(0), world.host.ipfs, job)
        assert 0 < kept <= trainer_disk_bytes(spec, 0) + 4 * SEGMENT_STEPS * RECORD_BYTES

        samples = Counter[str]()
        records = await asyncio.to_thread(world.certified_records, job)
        for record in records:
            samples.update(dict(zip(record.contributors, record.samples, strict=True)))
        assert [record.step for record in records] == list(range(steps))

        claiming = {A: await world.train(A, job=job), B: without_journal}
        for account, trainer in claiming.items():
            done, client = await trainer.wait_for(is_("done")), world.client(account)
            earned = samples[peer_id_of(client.training.peer_of(client.address))] * terms.rate_per_sample
            assert done["claimed_wei"] == earned > 0
            assert client.token.balance_of(client.address) == 2_000 * HYDRA - STAKE + earned
            assert unallocated_stake(client) == STAKE
            called = await asyncio.to_thread(functions_called, world, account)
            assert called == Counter(["approve", "stake", "bindPeer", "join", "release", "claim"])
            assert not journals[account].exists()
