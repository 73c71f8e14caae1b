from types import SimpleNamespace

import pytest

from hydra_node.chain.contracts import ceilings
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.compute.engine.profiler import state_bytes
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.protocol.jobs.estimate import validator_disk_bytes
from hydra_validator.committee import machine
from hydra_validator.committee.scheduler import SandboxScheduler
from tests.support.chain.profiles import limits_of
from tests.support.validator.scripted_swarm import spec

PUBLIC, TESTNET, DEVNET = map(limits_of, ("public", "testnet", "devnet"))


def test_the_ceilings_admit_a_full_fine_tune_of_135m_parameters():
    job = spec(parameters=135_000_000, steps=1000, audit_rate=0.1)
    assert state_bytes(job) >= 14 * 4 * 135e6
    activations, disk = 10**10, validator_disk_bytes(job, 10**10)
    Ceilings.of(PUBLIC).check("", memory=state_bytes(job) + activations, disk=disk)


@pytest.mark.parametrize("name", ["memory", "disk"])
def test_only_a_deployment_without_ceilings_admits_larger_jobs(name):
    Ceilings.of(DEVNET).check("", **{name: 10**13})
    with pytest.raises(ceilings.JobTooLargeError, match=name):
        Ceilings.of(PUBLIC).check("", **{name: 10**13})


@pytest.mark.parametrize(
    ("memory", "disk", "quota", "lacking"),
    [(6e9, 50e9, None, "memory"), (8e9, 40e9, None, "disk"), (7.1e9, 49e9, 10**9, "disk"), (7.1e9, 49e9, None, "")],
)
def test_a_machine_must_fit_the_largest_job(tmp_path, monkeypatch, memory, disk, quota, lacking):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=memory))
    monkeypatch.setattr("shutil.disk_usage", lambda _path: SimpleNamespace(free=disk))
    store = BlockStore(tmp_path)
    store.read_quota = lambda: quota
    machine.check_machine(DEVNET, store)
    if lacking:
        with pytest.raises(machine.MachineTooSmallError, match=f"GB of {lacking}"):
            machine.check_machine(TESTNET, store)
    else:
        machine.check_machine(TESTNET, store)
        assert SandboxScheduler().memory >= Ceilings.of(TESTNET).memory
