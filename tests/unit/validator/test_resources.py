from types import SimpleNamespace

import pytest

from hydra_node.chain import ceilings
from hydra_node.jobs.planning.estimate import validator_disk_bytes
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.training.engine.profiler import state_bytes
from hydra_validator.committee import resources
from tests.support.validator.scripted_swarm import spec

PUBLIC, DEVNET = 1, 1337


def test_the_ceilings_admit_a_full_fine_tune_of_135m_parameters():
    job = spec(parameters=135_000_000, steps=1000, segment_steps=1, audit_rate=0.1)
    assert state_bytes(job) >= 14 * 4 * 135e6
    activations, disk = 10**10, validator_disk_bytes(job, 10**10)
    ceilings.check_job(PUBLIC, "", memory=state_bytes(job) + activations, disk=disk)


@pytest.mark.parametrize("name", ["memory", "disk"])
def test_only_development_chains_admit_larger_jobs(name):
    ceilings.check_job(DEVNET, "", **{name: 10**13})
    with pytest.raises(ceilings.JobTooLargeError, match=name):
        ceilings.check_job(PUBLIC, "", **{name: 10**13})


@pytest.mark.parametrize(
    ("memory", "disk", "quota", "lacking"),
    [(29e9, 1e12, None, "memory"), (30e9, 9e11, None, "disk"), (30e9, 1e12, 10**9, "disk"), (30e9, 1e12, None, "")],
)
def test_a_machine_must_fit_the_largest_job(tmp_path, monkeypatch, memory, disk, quota, lacking):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=memory))
    monkeypatch.setattr("shutil.disk_usage", lambda _path: SimpleNamespace(free=disk))
    store = BlockStore(tmp_path)
    store.set_quota(quota)
    resources.check_machine(DEVNET, store)
    if lacking:
        with pytest.raises(resources.MachineTooSmallError, match=f"GB of {lacking}"):
            resources.check_machine(PUBLIC, store)
    else:
        resources.check_machine(PUBLIC, store)
