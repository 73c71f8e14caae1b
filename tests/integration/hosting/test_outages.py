"""A host is left alone, is cut off for a night, or restores an older backup, and its members lose nothing by it."""

import asyncio
import contextlib
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from examples.demo.waiting import wait_until
from harness.networks import NamespacesUnavailableError, Switch
from hydra_node import CampaignRequest, Client, HydraError, JobRequest, TrainingOptions
from hydra_node.chain.bindings.events import BondSettled, Committed, JobOpened, Revealed, Seated, TrainerBanned
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Role, State
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.datasets.readers import ReadOptions
from hydra_node.hosting import server
from hydra_node.hosting.services import spare_resources
from hydra_node.hosting.treasury import OPERATOR
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.system import supervisor
from tests.support.commands import PASSWORD, run_in
from tests.support.computers import Computer, eventually
from tests.support.hosting import Hosted, hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
HYDRA = 10**18
HOUR = 3600
LABELED = ReadOptions(label="label")
HOST, HOMES, ELSEWHERE = 0, 1, 2
STAY_CONNECTED = """
import asyncio
from hydra_node import Client
from hydra_node.session.node import WalletNode
async def stay():
    async with WalletNode(Client().session).ephemeral():
        print('{"event": "connected"}', flush=True)
        await asyncio.Event().wait()
asyncio.run(stay())
"""
WAIT_BEFORE_THE_REVEAL = """
import pathlib, time
from hydra_node.campaigns.contributing import submit
reveal = submit.CommitmentOpening.reveal
def late(*arguments):
    while not pathlib.Path({file!r}).exists():
        time.sleep(0.1)
    reveal(*arguments)
submit.CommitmentOpening.reveal = late
"""


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Hosted]:
    with hosted(tmp_path / "host") as running:
        yield running


@contextlib.contextmanager
def member(host: Hosted, name: str, *, may_sponsor: bool = False) -> Iterator[Client]:
    """Yield a member whose computer trains even while this machine is busy, and stop its daemon afterwards."""
    client = host.member(host.home.parent / name, name, may_sponsor=may_sponsor)
    assert run_in(client.config.home, "config", "set", "busy_limit", "1").returncode == 0
    try:
        yield client
    finally:
        client.volunteer.stop()


def table(file: Path, seed: int) -> Path:
    noise = random.Random(seed)
    rows = [f"{noise.gauss(side, 0.5):.4f},{noise.gauss(side, 0.5):.4f},side {side}\n" for side in (-1, 1) * 30]
    file.write_text("x,y,label\n" + "".join(rows))
    return file


def open_campaign(sponsor: Client, title: str, **options: int) -> int:
    reference = table(sponsor.config.home / "reference.csv", seed=0)
    request = CampaignRequest(reference=reference, columns=LABELED, reward=500, title=title, **options)
    return sponsor.create_campaign(request).number


def long_job(sponsor: Client) -> JobRequest:
    data = table(sponsor.config.home / "rows.csv", seed=1)
    training = TrainingOptions(steps=100_000, min_trainers=1)
    return JobRequest(model="mlp", data=data, columns=LABELED, training=training, early_stopping=False)


def fresh(chain: ChainClient):
    chain.history.refresh()
    return chain.history


def let_hours_pass(host: Hosted, hours: int) -> None:
    """Advance the clock hour by hour, and give the host's services a poll or two to react to each."""
    operator = Rpc(host.folder.access(OPERATOR).url, chain_id=HOSTED_CHAIN)
    for _ in range(hours):
        target = chain_time(operator) + HOUR + 3
        operator.request("evm_increaseTime", HOUR)
        asyncio.run(wait_until(operator, target, timeout=120))


def size_of(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def copy_folder(host: Hosted, copy: Path) -> None:
    """Copy the host's folder with its chain, as a system's backup does, and as `host backup` of 0.6 did."""
    supervisor.stop(host.folder.record_file)
    shutil.copytree(host.folder.path, copy, ignore=shutil.ignore_patterns("run"))
    host.network.start()


def restore(host: Hosted, copy: Path) -> None:
    host.network.stop()
    shutil.rmtree(host.folder.path)
    shutil.copytree(copy, host.folder.path)
    host.network.start()


def test_an_idle_day_takes_no_space_and_a_campaign_still_closes_on_time(
    host: Hosted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reserved_bytes() -> int:
        with monkeypatch.context() as patch:  # other processes change the free space at any time
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10**12))
            return 10**12 - spare_resources(host.folder, chain).disk

    chain = host.owner.session.reader
    sentences = tmp_path / "sentences.txt"
    sentences.write_text("Good morning\nIt rains today\n")
    speech = CampaignRequest(prompts=sentences, hours=0.1, languages=["mdw"], encoder="none", commit_seconds=25 * HOUR)
    opened = host.owner.create_campaign(speech)
    campaign, policy = opened.number, opened.status().policy
    assert policy and (policy.reference, policy.languages) == ("", ("mdw",))
    assert policy.title == "Sentences to read aloud"
    assert opened.invite().max_items == 2, "nobody reads a sentence twice"
    assert reserved_bytes() > 0.1 * HOUR * 32_000
    let_hours_pass(host, 1)
    size, head = size_of(host.folder.path), fresh(chain).latest_block_number
    let_hours_pass(host, 23)
    assert size_of(host.folder.path) - size <= 100_000
    assert fresh(chain).latest_block_number == head, "no block was needed"

    before = chain_time(chain.rpc)
    host.network.stop()
    host.network.start()
    assert chain_time(chain.rpc) >= before, "the day is not forgotten"
    work_end = job_state(chain.history, campaign).work_end
    Rpc(host.folder.access(OPERATOR).url).request("evm_increaseTime", work_end - chain_time(chain.rpc) - 5)
    assert work_end <= eventually(lambda: job_state(fresh(chain), campaign).ended_at, "end") < work_end + 60
    assert reserved_bytes() == 0


def test_a_validator_that_hangs_stops_the_clock_only_until_it_is_restarted(host: Hosted) -> None:
    services = psutil.Process(host.network.status().pid).children()
    (validator,) = [each for each in services if "hydra_validator" in each.cmdline()]
    validator.suspend()
    eventually(lambda: host.network.status().problems, "pause")
    rpc = host.owner.session.reader.rpc
    stopped_at = chain_time(rpc)
    patience = 300 + server.VALIDATOR_HUNG_SECONDS
    eventually(lambda: not validator.is_running(), "restart", patience)
    assert chain_time(rpc) <= stopped_at + 5
    eventually(lambda: chain_time(rpc) > stopped_at + 10, "running clock")


@pytest.fixture
def switch() -> Iterator[Switch]:
    with contextlib.ExitStack() as stack:
        try:
            started = stack.enter_context(Switch(3))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        yield started


def test_a_member_that_falls_silent_at_two_addresses_does_not_stop_the_clock(switch: Switch, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(switch.joined(HOST))
        host = stack.enter_context(hosted(tmp_path / "host", switch.address(HOST)))
        eve = host.member(tmp_path / "eve", "eve")
        for place in (HOMES, ELSEWHERE):
            computer = Computer(tmp_path / f"eve-{place}", {"HYDRA_RPC": eve.config.rpc})
            stack.callback(computer.kill)
            with switch.joined(place):
                computer.start(before=STAY_CONNECTED)
            computer.wait_for("connected")
        for place in (HOMES, ELSEWHERE):
            switch.partition(place)
        rpc = host.owner.session.reader.rpc
        asyncio.run(wait_until(rpc, chain_time(rpc) + 30, timeout=45))
        assert not host.network.status().problems


def test_a_night_in_which_nobody_reaches_the_host_loses_nothing(switch: Switch, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(switch.joined(HOST))
        host = stack.enter_context(hosted(tmp_path / "host", switch.address(HOST)))
        chain = host.owner.session.reader
        ann, bob = (stack.enter_context(member(host, name)) for name in ("ann", "bob"))
        stack.callback(switch.heal, HOST)
        campaign = open_campaign(host.owner, "overnight")
        job = host.owner.create_job(long_job(host.owner))
        is_cut_off = tmp_path / "cut off"
        contributor = Computer(bob.config.home, {"HYDRA_PASSWORD": PASSWORD})
        stack.callback(contributor.kill)
        with switch.joined(HOMES):
            ann.volunteer.start()
            data = ("--campaign", campaign, "--file", table(tmp_path / "bob.csv", seed=2), "--label", "label")
            contributor.start(
                "data", "submit", *data, "--yes", before=WAIT_BEFORE_THE_REVEAL.format(file=str(is_cut_off))
            )
        stake = chain.stakes.stake_of(Role.TRAINER, ann.address)
        eventually(lambda: fresh(chain).find(Committed) and certified_head_of(chain.history, job.number).step, "work")

        switch.partition(HOST)
        is_cut_off.touch()
        evening = chain_time(chain.rpc)
        let_hours_pass(host, 12)
        eventually(lambda: not fresh(chain).find(Seated, job_id=job.number)[-1].trainers, "loss of the trainer's seat")
        assert chain_time(chain.rpc) > evening + 12 * HOUR and not chain.history.find(Revealed)
        certified = certified_head_of(chain.history, job.number).step

        switch.heal(HOST)
        eventually(lambda: certified_head_of(fresh(chain), job.number).step > certified, "further certified step", 600)
        eventually(lambda: fresh(chain).find(Revealed), f"reveal; see {contributor.log}")
        host.owner.campaign(campaign).cancel()
        job.cancel()
        assert contributor.exit_status() == 0, contributor.output
        assert len(fresh(chain).find(Committed)) == 1, "Bob has paid one fee"
        (bond,) = eventually(lambda: fresh(chain).find(BondSettled), "settled bond")
        assert bond.returned
        eventually(lambda: chain.escrow.claimed(campaign, bob.address), "pay for the data")
        patience = chain.escrow.job(job.number).notice_seconds + 300  # the stake is held until the notice has ended
        eventually(lambda: not chain.stakes.account_of(Role.TRAINER, ann.address).allocated, "free stake", patience)
        assert chain.escrow.job(job.number).state == State.SETTLED and not fresh(chain).find(TrainerBanned)
        assert chain.stakes.stake_of(Role.TRAINER, ann.address) == stake
        ledger = chain.escrow.ledger(job.number)
        eventually(lambda: chain.escrow.claimed(job.number, ann.address) == ledger.total > 0, "pay")


def test_a_job_that_a_restore_has_lost_is_opened_by_repeating_its_command(host: Hosted, tmp_path: Path) -> None:
    with member(host, "ann", may_sponsor=True) as ann:
        data = ("--data", str(table(tmp_path / "rows.csv", seed=1)), "--label", "label")
        command = ("job", "create", "--model", "mlp", *data, "--no-wait", "--yes")
        copy_folder(host, tmp_path / "monday")
        assert run_in(ann.config.home, *command, timeout=400).returncode == 0
        restore(host, tmp_path / "monday")
        for _ in range(2):
            repeated = run_in(ann.config.home, *command, timeout=400)
            assert repeated.returncode == 0 and "restored an older backup" in repeated.stderr, repeated.stderr
        assert [each.sponsor for each in fresh(host.owner.session.reader).find(JobOpened)] == [ann.address]


def test_a_member_sends_again_only_what_still_means_the_same(host: Hosted, tmp_path: Path) -> None:
    chain = host.owner.session.reader
    with member(host, "ann") as ann:
        kept = open_campaign(host.owner, "in the backup")
        copy_folder(host, tmp_path / "monday")
        lost = open_campaign(host.owner, "after the backup")
        ann.stake(123)
        ann.transfer(7, host.owner.address)
        for seed, campaign in enumerate((kept, lost), 2):
            ann.campaign(campaign).submit(table(tmp_path / f"{seed}.csv", seed), columns=LABELED)
        ann.volunteer.stop()

        restore(host, tmp_path / "monday")
        assert open_campaign(host.owner, "one that Ann has never seen") == lost
        before = chain.token.balance_of(host.owner.address)
        ann.volunteer.start(train=False)
        eventually(lambda: fresh(chain).find(Revealed, job_id=kept), "submission that is sent again")
        ann.transfer(7, host.owner.address)  # as she would after hearing of the loss
        assert chain.token.balance_of(host.owner.address) == before + 7 * HYDRA
        assert chain.stakes.stake_of(Role.TRAINER, ann.address) == 123 * HYDRA
        assert not fresh(chain).find(Committed, job_id=lost)
        host.owner.campaign(kept).cancel()
        eventually(lambda: chain.escrow.claimed(kept, ann.address), "pay")


def test_a_volunteer_goes_on_by_itself_when_its_job_is_lost(host: Hosted, tmp_path: Path) -> None:
    chain = host.owner.session.reader
    with member(host, "ann") as ann:
        copy_folder(host, tmp_path / "monday")
        ann.volunteer.start()
        lost = host.owner.create_job(long_job(host.owner))
        eventually(lambda: certified_head_of(fresh(chain), lost.number).step, "certified step")
        following = host.owner.session.start(lost._follow)

        restore(host, tmp_path / "monday")
        with pytest.raises(HydraError, match="restored an older backup"):
            following.wait(300)
        other_data = table(tmp_path / "other.csv", seed=5)
        training = TrainingOptions(min_trainers=1)
        job = host.owner.create_job(
            JobRequest(model="mlp", data=other_data, columns=LABELED, training=training, early_stopping=False)
        )
        assert job.number == lost.number
        eventually(lambda: chain.escrow.claimed(job.number, ann.address), "pay", 600)
