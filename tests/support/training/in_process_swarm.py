"""A swarm without sockets: workloads whose contributions are averaged in place, as the collective would."""

from collections.abc import Collection, Mapping

from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.allreduce.tensor.vectors import raw, vector_digest
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.engine.workload import TrainingWorkload
from tests.support.allreduce.mean import weighted_mean


async def one_step(
    step: int,
    peers: Mapping[str, TrainingWorkload],
    telemetry: dict[str, Telemetry],
    missing: Collection[str] = (),
) -> set[bytes]:
    """Run one step and return the resulting state digests. `missing` peers apply it without contributing."""
    members = tuple(peers)
    ranges = next(iter(peers.values())).plan(step, members, telemetry)
    given = {
        peer: await workload.contribute(step, ranges[peer]) for peer, workload in peers.items() if peer not in missing
    }
    telemetry.update({peer: contribution.telemetry for peer, contribution in given.items()})
    return {await peers[peer].apply(committed(step, members, ranges, given)) for peer in members}


def committed(
    step: int,
    members: tuple[str, ...],
    ranges: Mapping[str, tuple[tuple[int, int], ...]],
    given: Mapping[str, Contribution],
) -> CommittedStep:
    samples = tuple(contribution.samples for contribution in given.values())
    result = weighted_mean([contribution.vector for contribution in given.values()], samples, [1.0] * len(given))
    record = StepRecord(
        swarm=b"test",
        height=step + 1,
        view=1,
        attempt=0,
        step=step,
        members=members,
        incarnations=(1,) * len(members),
        ranges=dict(ranges),
        size=len(result),
        contributors=tuple(given),
        samples=samples,
        clip_factors=(1.0,) * len(given),
        contribution_digests=tuple(vector_digest(contribution.vector) for contribution in given.values()),
        contribution_signatures=(b"",) * len(given),
        rejected={},
        owners=members,
        state_digest=b"",
        previous_digest=b"",
        result_digest=vector_digest(result),
    )
    return CommittedStep(record, CommitProof(b"", step + 1, 1, 0, {}), raw(result))
