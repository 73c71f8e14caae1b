"""The settings with which a machine's owner runs a trainer: which jobs it takes, its stake, and its limits."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.workload import RemoteGradient, TrainingWorkload, WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs.job_files import StoredJob
from hydra_node.protocol.jobs.registration import allocations, unallocated_stake
from hydra_node.runner.sandbox import JobSandbox


class RemoteWorkers(Protocol):
    """Other devices that compute gradients on a trainer's behalf, such as the browsers connected to a gateway."""

    def admit(self, spec: TrainingSpec) -> None:
        """Raise HydraError unless the job with this `spec` allows remote devices to compute its gradients."""

    async def prepare(self, sandbox: JobSandbox) -> None:
        """Raise HydraError unless the remote devices can compute the gradients of the job that `sandbox` has opened."""

    def serving(self, job: StoredJob, sandbox: JobSandbox) -> AbstractAsyncContextManager[RemoteGradient]:
        """Return a context that offers the job in `sandbox` to the remote devices, and yields their interface."""


@dataclass(slots=True)
class TrainerOptions:
    """Which jobs a trainer takes, and what it may use for them.

    Attributes:
        folder: Directory for journals, checkpoints and metrics, with one subdirectory per job.
        job_id: Job to train. None resumes an unfinished job, else applies where trainers are most needed.
        stake: Unallocated stake to reach before joining, in wei; 0 leaves the stake unchanged.
        min_pay: Without a `job_id`, skip jobs that pay less per hour of computation, in wei. Default: 0.1 tokens.
        worker: Device, threads, CPU limit and memory limit. If it is replaced, a running trainer reloads its model.
        pause_reason: Returns why training must pause now, or an empty string. It is called often, and must not block.
        follow: Take job after job, leave those that stall, and treat `stake` as the total for all of them.
        remote: The devices to share the work with.
        owed: Returns the wei in the wallet that belong to others, and are never staked. May block.
        workload: Builds what computes and applies each step: a subclass of `TrainingWorkload`, or a function with the
            same arguments that returns one.
    """

    folder: Path
    job_id: int | None = None
    stake: int = 0
    min_pay: int | None = None
    worker: WorkerOptions = field(default_factory=WorkerOptions)
    pause_reason: Callable[[], str] = lambda: ""
    follow: bool = False
    remote: RemoteWorkers | None = None
    owed: Callable[[], int] = lambda: 0
    workload: Callable[..., TrainingWorkload] = TrainingWorkload

    def least_hourly_pay(self, client: ChainClient) -> int:
        """Return the least pay per hour of computation, in wei, for which the trainer takes a job by itself.

        That is `min_pay` if it is set. The default is 0.1 tokens, or 1 wei on a hosted network.
        """
        if self.min_pay is not None:
            return self.min_pay
        # Not zero, since a trainer notices a stalled job by earning less than this.
        return client.currency.at_least("0.1") if client.rpc.host_key is None else 1

    def planned_stake(self, client: ChainClient) -> int:
        """Return how much stake that no job has locked, in wei, the trainer should have before its next job. Blocking.

        That is normally the option `stake`. With the option `follow`, the stake that other jobs have locked is
        subtracted. The result is also lowered if reaching it would take tokens that the wallet holds for other people
        (`owed`).
        """
        wanted = self.stake
        if self.follow:
            wanted = max(0, wanted - sum(allocations(client.history, client.address).values()))
        owed = self.owed()
        if not owed:
            return wanted
        own_tokens = max(0, client.token.balance_of(client.address) - owed)
        return min(wanted, unallocated_stake(client) + own_tokens)
