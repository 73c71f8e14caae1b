"""Job selection with `--job auto`."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.enums import State
from hydra_node.jobs.registration import RegistrationError, open_jobs, require_payable
from hydra_node.p2p.identity import Identity

ME = Identity.generate()
STEPS = 100


def chain(*, states: dict[int, State], joined: dict[int, bytes], reached: dict[int, int]) -> Any:
    """Fake a chain from each job's state, the peer key that `joined` it and the step `reached`."""

    def find(name: str, **args: Any) -> list[Any]:
        if name == "TrainingOpened":
            return [SimpleNamespace(block=job, log_index=0, args={"jobId": job}) for job in states]
        assert args["trainer"] == "0xMe"
        return [args] if reached.get(args["jobId"]) == args["lastStep"] else []

    return SimpleNamespace(
        address="0xMe",
        history=SimpleNamespace(find=find),
        escrow=SimpleNamespace(job=lambda job: SimpleNamespace(state=states[job])),
        training=SimpleNamespace(
            is_banned=lambda _job, _wallet: False,
            trainer_peer=lambda job, _wallet: joined.get(job, bytes(32)),
            terms=lambda _job: SimpleNamespace(steps=STEPS),
        ),
    )


def test_jobs_in_progress_come_before_newer_jobs() -> None:
    states = dict.fromkeys(range(1, 7), State.COLLECTING) | {3: State.CHALLENGE}
    stranger = Identity.generate().public_key
    joined = {1: ME.public_key, 2: ME.public_key, 3: ME.public_key, 4: stranger}
    client = chain(states=states, joined=joined, reached={1: 59, 2: STEPS - 1})
    assert open_jobs(client, ME) == [1, 6, 5, 4, 2]


@pytest.mark.parametrize("change", [{"deposited": 99}, {"exit_time": 600}, {"post_seconds": 10**6}, {"now": 950_000}])
def test_a_job_that_cannot_pay_is_refused(change: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    job = SimpleNamespace(
        state=State.COLLECTING, deposited=100, rate_per_sample=1, exit_time=10**6, post_seconds=60, now=0
    )
    joined: dict[int, bytes] = {}
    client = chain(states={}, joined=joined, reached={})
    client.rpc = client.escrow.job = client.training.terms = lambda _: job
    client.history.find = lambda *_, **__: [SimpleNamespace(timestamp=0, args={"exitTime": job.exit_time})]
    monkeypatch.setattr("hydra_node.jobs.registration.chain_time", lambda _: job.now)
    require_payable(client, 1, 100)
    vars(job).update(change)
    with pytest.raises(RegistrationError, match="join another job"):
        require_payable(client, 1, 100)
    joined[1] = ME.public_key
    require_payable(client, 1, 100)  # it may still have a reward to claim
