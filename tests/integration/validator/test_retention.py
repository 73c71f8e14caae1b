"""Jobs cannot fill a validator's disk for good."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.host import Host
from hydra_node.storage.ipld.cid import Cid
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee import retention
from hydra_validator.committee.judge import Services
from tests.support.chain.committee import decide, form_committee, skip_time
from tests.support.validator.audited_job import AuditedJob, audited_job
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import HYDRA, World, eventually, quiet, running_world


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


@contextlib.asynccontextmanager
async def validator(job: AuditedJob) -> AsyncIterator[Services]:
    """Run only the cleanup, on a host of its own."""
    bootstrap = [str(job.host.address)]
    async with Host.start(job.world.folder / "val", bootstrap=bootstrap) as host, asyncio.TaskGroup() as group:
        services = Services.create(host, job.world.client("val"), quiet)
        tasks = [group.create_task(each) for each in (services.watch.run(), retention.delete_expired(services))]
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
            terms = lifecycle.opening(services.watch.client.history, campaigns[0].id).args["terms"]
            store.pin(policy := Cid.parse(terms.spec_cid))
            assert store.has(dataset)
            for job_id in (campaigns[0].id, job.job.job_id):
                job.sponsor.settlements.cancel(job_id)
            await eventually(lambda: not store.has(dataset), "the deletion of the dataset")
            assert store.has(reference), "the other campaign needs it"
            job.sponsor.settlements.cancel(campaigns[1].id)
            await eventually(lambda: not store.has(reference), "the deletion of the reference")
            assert store.has(policy)


async def test_a_training_set_expires_after_its_job(world: World) -> None:
    async with audited_job(world, {}, "val", "a", "b") as job, validator(job) as services:
        store, dataset, member = services.host.store, Cid.parse(job.job.spec.dataset), world.client("val")
        await TrainingJudge(services, job.job.job_id).assess()
        actions.stake(member, Role.VALIDATOR, 300 * HYDRA)
        skip_time(member, 2)
        form_committee(member, job.job.job_id)
        await job.anchor("a", "b")
        skip_time(member, 7 * retention.DAY_SECONDS)
        result = Result(bytes(32), 0, 0, last=True, rollback=False, penalties=[], evidence_cid="evidence")
        decide(member, job.job.job_id, result)
        skip_time(member, 60)
        lifecycle.advance(member, job.job.job_id)
        await job.event("JobEnded")
        skip_time(member, retention.DATASET_SECONDS - retention.DAY_SECONDS)
        await services.watch.until_time(chain_time(member.rpc))
        assert not retention._has_expired(services, f"{retention.input_tag(job.job.job_id)}/dataset")
        assert store.has(dataset)
        skip_time(member, 2 * retention.DAY_SECONDS)
        await eventually(lambda: not store.has(dataset), "the deletion of the dataset")
