"""Jobs cannot fill a validator's disk for good."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.bindings.structs import Launch, Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee import retention
from hydra_validator.committee.judge import Services, UnsuitableJobError
from hydra_validator.committee.policy import ValidatorPolicy
from tests.support.chain.committee import decide, form_committee, make_move, skip_time
from tests.support.validator.audited_job import AuditedJob, audited_job
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import HYDRA, World, eventually, quiet, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


@contextlib.asynccontextmanager
async def validator(job: AuditedJob, name: str = "val") -> AsyncIterator[Services]:
    """Run only the retention duties, on a host of its own."""
    bootstrap = [str(job.host.address)]
    async with Host.start(job.world.folder / name, bootstrap=bootstrap) as host, asyncio.TaskGroup() as group:
        services = Services.create(host, job.world.client(name), quiet)
        duties = services.watch.run(), retention.fetch_results(services), retention.delete_expired(services)
        tasks = [group.create_task(each) for each in duties]
        await services.watch.next_update()
        yield services
        for task in tasks:
            task.cancel()


async def test_inputs_of_a_job_without_a_result_are_deleted_unless_the_operator_pinned_them(world: World) -> None:
    async with audited_job(world, {}, "val") as job:
        campaigns = [await open_campaign(world, job.host) for _ in range(2)]
        async with validator(job) as services:
            store, dataset = services.host.store, Cid.parse(job.job.spec.dataset)
            reference = Cid.parse(campaigns[0].policy.reference)
            await TrainingJudge(services, job.job.job_id).assess()
            for campaign in campaigns:
                await CampaignJudge(services, campaign.id).assess()
            terms = lifecycle.opening_event(services.watch.client.history, campaigns[0].id).terms
            store.pin(policy := Cid.parse(terms.spec_cid))
            assert store.has(dataset)
            for job_id in (campaigns[0].id, job.job.job_id):
                job.sponsor.settlements.cancel(job_id)
            await eventually(lambda: not store.has(dataset), "the deletion of the dataset")
            assert store.has(reference), "the other campaign needs it"
            job.sponsor.settlements.cancel(campaigns[1].id)
            await eventually(lambda: not store.has(reference), "the deletion of the reference")
            assert store.has(policy)


async def test_a_member_fetches_the_model_and_keeps_it_for_the_retention_period(world: World) -> None:
    async with audited_job(world, {}, "val", "other", "a") as job:
        job_id, member, ipfs = job.job.job_id, world.client("val"), job.host.ipfs
        async with validator(job) as services, validator(job, "other") as unpaid:
            store, dataset = services.host.store, Cid.parse(job.job.spec.dataset)
            for each in (services, unpaid):
                await (judge := TrainingJudge(each, job_id)).assess()
            assert judge.retained_bytes > sum(store.present_sizes([dataset])) > 0
            actions.stake(member, Role.VALIDATOR, 300 * HYDRA)
            skip_time(member, 2)
            form_committee(member, job_id)
            make_move(member, job_id, Launch([world.client("a").address], [], 0))
            skip_time(member, 7 * retention.DAY_SECONDS)
            model = await asyncio.to_thread(ipfs.add, bytes(range(256)) * 2000)
            document = await asyncio.to_thread(ipfs.put_node, {"leaves": [], "model": str(model)})
            decide(member, job_id, Result(bytes(32), 0, True, [], str(document)))
            skip_time(member, 60)
            lifecycle.advance(member, job_id)
            await eventually(lambda: model in (tags.read(store, pin)[1] for pin in store.pins()), "the model", 60)
            await eventually(lambda: not unpaid.host.store.pins(), "the deletion by a validator without a fee", 60)
            skip_time(member, (lifecycle.RETENTION_DAYS - 1) * retention.DAY_SECONDS)
            await services.watch.until_time(chain_time(member.rpc))
            for _ in range(2):  # a deletion that had begun would have ended
                await services.watch.next_update()
            assert services.watch.now <= retention._expiry(services, job_id)
            assert store.has(dataset) and store.has(model)
            skip_time(member, 2 * retention.DAY_SECONDS)
            await eventually(lambda: not (store.has(dataset) or store.has(model)), "the deletion", 60)
            await eventually(
                lambda: [tags.read(store, pin)[0] for pin in store.pins()] == ["results/unfilled"], "a bundle"
            )
            store.gc()
            assert store.has(document) and not store.has(dataset), "only claims need anything"


async def test_a_job_beyond_the_quota_is_declined(world: World) -> None:
    async with audited_job(world, {}, "val") as job, validator(job) as services:
        services.host.store.read_quota = lambda: 20_000
        with pytest.raises(UnsuitableJobError, match="disk space"):
            await TrainingJudge(services, job.job.job_id).assess()


async def test_jobs_that_fit_only_one_at_a_time_are_not_both_accepted(world: World) -> None:
    async with audited_job(world, {}, "val") as job, validator(job) as services:
        other, store, job_id = (await open_campaign(world, job.host)).id, services.host.store, job.job.job_id
        await TrainingJudge(services, job_id).assess()
        await services.watch.until(lambda: services.watch.find(JobOpened, job_id=other))
        quota = store.used_bytes() + 10**6
        store.read_quota = lambda: quota
        retention.reserve(services, job_id, 600_000)
        with pytest.raises(UnsuitableJobError, match="other jobs"):
            retention.reserve(services, other, 600_000)
        retention.release(services, job_id)
        retention.reserve(services, other, 600_000)
        assert not store.has(Cid.parse(job.job.spec.dataset)), "a declined job's inputs stay for free"


def test_the_fee_must_pay_for_storage_until_the_data_expires() -> None:
    ValidatorPolicy(HYDRA_TOKEN).check_fee(21 * HYDRA, 0, 3600, stored=10**12)
    with pytest.raises(UnsuitableJobError, match="raise the `validator-fee`"):
        ValidatorPolicy(HYDRA_TOKEN).check_fee(19 * HYDRA, 0, 3600, stored=10**12)
