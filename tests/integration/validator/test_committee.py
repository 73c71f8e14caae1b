"""The committee agent against the real contracts, with judges whose answers the tests choose."""

import asyncio
import contextlib
import errno
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    Accepted,
    Allocated,
    BallotCommitted,
    BallotRevealed,
    JobEnded,
    Reported,
    ResultProposed,
    RoundSettled,
    VoteRescheduled,
)
from hydra_node.chain.bindings.structs import Ballot, CampaignTerms, JobTerms, Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Review, Role, State
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Judge, Opinion, ProposedResult, Services, VoteInputs
from hydra_validator.committee.policy import ValidatorPolicy
from hydra_validator.watch import ChainMonitor
from tests.support.chain.committee import decide, form_committee, skip_time, stranger_lot
from tests.support.validator.bad_voters import Lazy
from tests.support.validator.validators import HYDRA, POLL_SECONDS, World, eventually, running_world

WINDOW, FEE, STAKE = 3000, 18 * HYDRA, 300 * HYDRA
JOB = JobTerms(bytes(32), "spec", 120 * HYDRA, FEE, 2 * WINDOW, WINDOW)
TRUE = Result(b"t" * 32, 100 * HYDRA, last=True, penalties=[], evidence_cid="evidence")
FALSE = replace(TRUE, root=b"f" * 32)


class FixedJudge(Judge):
    async def run(self) -> None: ...

    async def follow(self) -> None: ...

    async def assess(self) -> float:
        return 3600.0

    async def holdings(self, opened: ContractEvent, deadline: int) -> bytes:
        return b"all"

    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        return Ballot(TRUE, 10**9, fault=contested is not None and contested.result != TRUE)

    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        return Opinion.HOLDS if proposal.result == TRUE else Opinion.FALSE


class BrokenJudge(FixedJudge):
    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        raise OSError("disk full")

    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        raise OSError(errno.ENOSPC, "disk full")


class StalledJudge(FixedJudge):
    """Receives an input so slowly that it uses all of its time."""

    async def holdings(self, opened: ContractEvent, deadline: int) -> bytes:
        await self.services.watch.until_time(deadline)
        return b"some"


class NeverReveals(JobAgent):
    async def _reveal(self, opened: ContractEvent) -> None: ...


class Scenario:
    """One campaign with one submission."""

    def __init__(self, world: World) -> None:
        world.fund("sponsor", "a", "b", "c")
        self.world, self.sponsor = world, world.client("sponsor")
        self.job = actions.open_job(
            self.sponsor, JOB, CampaignTerms(WINDOW, 10, 64, 0, 640, 10**15, invited_only=False)
        )
        self.logged: list[str] = []
        self.opinions: list[str] = []

    def stake(self, *names: str) -> list[ChainClient]:
        clients = [self.world.client(name) for name in names]
        for client in clients:
            actions.stake(client, Role.VALIDATOR, STAKE)
        skip_time(self.sponsor, 2)
        return clients

    def finish_work(self) -> None:
        actions.commit_submission(self.sponsor, self.job, stranger_lot(bytes(32)))
        skip_time(self.sponsor, JOB.duration)

    def propose_falsely(self) -> tuple[ChainClient, ChainClient]:
        """Return the committee's only member, and a juror that has staked before the round."""
        liar = self.world.client("c")
        form_committee(liar, self.job)
        (juror,) = self.stake("a")
        self.finish_work()
        decide(liar, self.job, FALSE)
        return liar, juror

    @contextlib.asynccontextmanager
    async def agent(
        self, client: ChainClient, judge: type[Judge] = FixedJudge, kind: type[JobAgent] = JobAgent, **policy: Any
    ) -> AsyncIterator[None]:
        def report(event: Any) -> None:
            self.logged.append(event.kind)
            if event.kind == "checked":
                self.opinions.append(event.details["check"])

        watch, secrets = ChainMonitor(client, report), SecretStore(self.world.folder / client.address)
        folder = self.world.folder / "hosts" / client.address
        host: Any = SimpleNamespace(directory=folder, store=BlockStore(folder / "store"))
        services = Services(watch, host, report)
        async with asyncio.TaskGroup() as group:
            polling = group.create_task(watch.run())
            await watch.next_update()
            agent = kind(judge(services, self.job), secrets, ValidatorPolicy(HYDRA_TOKEN, **policy))
            running = group.create_task(agent.run())
            yield
            running.cancel()
            polling.cancel()

    async def event[E: ContractEvent](self, kind: type[E], count: int = 1) -> E:
        """Mine blocks until there are `count` such events, and return the last."""

        def found() -> list[E]:
            self.sponsor.rpc.request("evm_mine")
            self.sponsor.history.refresh()
            return self.sponsor.history.find(kind)[count - 1 :]

        return (await eventually(found, kind.__name__, 120))[0]

    def profit(self, client: ChainClient) -> int:
        actions.collect(client)
        held = client.token.balance_of(client.address) + client.stakes.stake_of(Role.VALIDATOR, client.address)
        return held - 10_000 * HYDRA


@pytest.fixture
def scenario(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Scenario]:
    grace = getattr(request, "param", WINDOW)
    for world in running_world(tmp_path, block_time=0, appeal_seconds=WINDOW, grace_seconds=grace):
        yield Scenario(world)


@pytest.mark.slow
async def test_a_restarted_member_reveals_and_a_lazy_one_earns_nothing(scenario: Scenario) -> None:
    a, b, lazy = scenario.stake("a", "b", "c")
    async with scenario.agent(b), scenario.agent(lazy, kind=Lazy):
        async with scenario.agent(a, kind=NeverReveals):
            await scenario.event(Accepted, 3)
            scenario.finish_work()
            await scenario.event(BallotCommitted, 3)
        async with scenario.agent(a, BrokenJudge):
            await scenario.event(ResultProposed)
            skip_time(a, WINDOW)
            assert (await scenario.event(JobEnded)).state is State.SETTLED
    assert [scenario.profit(each) for each in (a, b, lazy)] == [FEE // 3, FEE // 3, 0]


@pytest.mark.smoke
async def test_a_member_votes_while_other_jobs_occupy_every_shared_thread(scenario: Scenario) -> None:
    (member,), loop = scenario.stake("a"), asyncio.get_running_loop()
    form_committee(member, scenario.job)
    scenario.finish_work()
    finish = threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    occupied = loop.run_in_executor(None, finish.wait)
    try:
        async with asyncio.timeout(60), scenario.agent(member):
            with ThreadPoolExecutor(1) as own:
                while "revealed" not in scenario.logged:
                    await loop.run_in_executor(own, scenario.sponsor.rpc.request, "evm_mine")
                    await asyncio.sleep(POLL_SECONDS)
    finally:
        finish.set()
        await occupied


@pytest.mark.slow
async def test_a_validator_appeals_a_false_result_once_its_budget_allows(scenario: Scenario) -> None:
    liar, watcher = scenario.propose_falsely()
    async with scenario.agent(watcher, appeal_budget=2 * FEE - 1):
        await eventually(lambda: "appeal_skipped" in scenario.logged, "the warning")
    assert scenario.profit(watcher) == 0
    async with scenario.agent(watcher), scenario.agent(liar):
        settled = await scenario.event(RoundSettled)
    assert (settled.result, settled.review) == (TRUE, Review.FAULTED)
    assert scenario.profit(liar) < 0 < scenario.profit(watcher)


@pytest.mark.slow
async def test_a_local_error_becomes_an_abstention_and_costs_no_stake(scenario: Scenario) -> None:
    (member,) = scenario.stake("a")
    async with scenario.agent(member, BrokenJudge):
        await scenario.event(Accepted)
        scenario.finish_work()
        commit_end = (await scenario.event(VoteRescheduled)).commit_end
        await eventually(lambda: "retrying" in scenario.logged, "the error")
        skip_time(member, commit_end - chain_time(member.rpc) - WINDOW // 11)
        assert not (await scenario.event(BallotRevealed)).ballot.result.evidence_cid
    async with scenario.agent(member):
        assert (await scenario.event(RoundSettled)).result == TRUE
    assert member.stakes.stake_of(Role.VALIDATOR, member.address) == STAKE


@pytest.mark.slow
@pytest.mark.parametrize("policy", [{"hourly_fee": 2 * FEE}, {"annual_return": 1e6}], ids=["work", "stake"])
async def test_an_underpaid_job_is_declined_and_refunded(scenario: Scenario, policy: dict[str, Any]) -> None:
    async with scenario.agent(scenario.stake("a")[0], **policy):
        assert (await scenario.event(JobEnded)).refund == JOB.reward
    assert not scenario.sponsor.history.find(Allocated)
    assert "raise the `validator-fee`" in lifecycle.end_reason(scenario.sponsor.history, scenario.job)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [1000], indirect=True)
async def test_a_stalled_member_reports_although_a_quorum_has_cut_the_phase_short(scenario: Scenario) -> None:
    a, b, stalled = scenario.stake("a", "b", "c")
    async with scenario.agent(a), scenario.agent(b), scenario.agent(stalled, StalledJudge):
        await scenario.event(Accepted, 3)
        scenario.finish_work()
        report_end = (await scenario.event(VoteRescheduled)).report_end
        skip_time(a, report_end - chain_time(a.rpc) - 190)
        assert (await scenario.event(Reported, 3)).holdings == b"some"


@pytest.mark.slow
async def test_a_full_disk_is_no_reason_to_appeal(scenario: Scenario) -> None:
    _, watcher = scenario.propose_falsely()
    appeal_end = (await scenario.event(ResultProposed)).appeal_end
    async with scenario.agent(watcher, BrokenJudge):
        await eventually(lambda: "retrying" in scenario.logged, "the error")
        skip_time(watcher, appeal_end - chain_time(watcher.rpc) - WINDOW // 11)
        await eventually(lambda: scenario.opinions, "the end of the check")
    assert scenario.opinions == ["unknown"] and scenario.profit(watcher) == 0
