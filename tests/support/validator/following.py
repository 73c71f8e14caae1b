"""A validator's follower, fed directly with the steps of a scripted or simulated swarm."""

from collections.abc import Iterable

from hydra_node.allreduce.core.roster import Roster
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.protocol.jobs.job import TrainingJob
from hydra_node.protocol.jobs.segments import SignedStep
from hydra_validator.audit.follower import Follower, RefutedStep
from tests.support.validator.scripted_swarm import DATA, SWARM, Step


def follower_of(
    program: Program, roster: Roster, state: TrainState | None = None, data: SampleSource = DATA, held_out: int = 0
) -> Follower:
    """Return a follower at `state` or at the initial weights, which evaluates the first `held_out` samples."""
    spec = program.spec
    terms = TrainingTerms(1, 1000, spec.steps, spec.segment_steps, 60, spec.min_trainers)
    job = TrainingJob(7, program, terms, data, data.head(held_out))
    return Follower(job, FlatModel.of(program), state or TrainState.initial(program), SWARM, roster)


def follow(follower: Follower, steps: Iterable[Step], rate: float = 1.0) -> list[SignedStep | RefutedStep]:
    """Check steps up to and including the first that is found false. All their members count as staked."""
    outcomes = []
    for step in steps:
        outcomes.append(follower.check(step.views, step.entry, step.record.members, rate))
        if isinstance(outcomes[-1], RefutedStep):
            break
    return outcomes
