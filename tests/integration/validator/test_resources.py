"""A deployment's ceilings decide which jobs are accepted and which machines may stake."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.chain.enums import Role
from hydra_node.compute.engine.profiler import state_bytes
from hydra_node.p2p.host import Host
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee import funds, machine
from hydra_validator.committee.judge import Services, UnsuitableJobError
from tests.support.validator.audited_job import audited_job
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import HYDRA, World, quiet, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, max_disk_bytes=2 * 10**9)


async def test_jobs_above_a_ceiling_are_declined_by_a_machine_that_fits_them(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with audited_job(world, {}) as job:
        campaign = await open_campaign(world, job.host)
        services = Services.create(job.host, job.sponsor, quiet)
        job.sponsor.history.refresh()
        for judge in (CampaignJudge(services, campaign.id), TrainingJudge(services, job.job.job_id)):
            # The last ceiling leaves no room for activations.
            for name, limit in (("disk", 1), ("memory", 1), ("memory", state_bytes(job.job.spec))):
                with monkeypatch.context() as patch:
                    patch.setattr(job.sponsor, "ceilings", Ceilings(**{name: limit}))
                    with pytest.raises(UnsuitableJobError, match=f"{name}.*ceiling"):
                        await judge.assess()
        assert await TrainingJudge(services, job.job.job_id).assess() > 0


async def test_a_small_machine_does_not_stake_but_keeps_serving_existing_stake(world: World) -> None:
    world.fund("val")
    client, logged = world.client("val"), list[str]()
    async with Host.start(world.folder / "host") as host:
        host.store.read_quota = lambda: 10**9
        services = Services.create(host, client, lambda event: logged.append(event.kind))
        with pytest.raises(machine.MachineTooSmallError):
            funds.top_up(services, 300 * HYDRA)
        assert client.stakes.stake_of(Role.VALIDATOR, client.address) == 0
        actions.stake(client, Role.VALIDATOR, 300 * HYDRA)
        funds.top_up(services, 300 * HYDRA)
        assert "machine_too_small" in logged
