"""A validator's follower and its replays, fed directly with the steps of a scripted or simulated swarm."""

import secrets
from collections.abc import Iterable

from hydra_node.allreduce.core.policy import Roster
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.protocol.jobs.segments import SignedStep
from hydra_node.runner.replay import replay
from hydra_validator.audit.follower import Follower, RefutedStep
from tests.support.validator.scripted_swarm import DATA, SWARM, Step


class ReplayingFollower(Follower):
    """Also has what a member's other sandbox needs for replays."""

    model: FlatModel
    data: SampleSource


def follower_of(
    program: Program, roster: Roster, state: TrainState | None = None, data: SampleSource = DATA
) -> ReplayingFollower:
    """Return a follower at `state` or at the initial weights."""
    follower = ReplayingFollower(program.spec, state or TrainState.initial(program), SWARM, roster)
    follower.model, follower.data = FlatModel.of(program), data
    return follower


def follow(follower: ReplayingFollower, steps: Iterable[Step], rate: float = 1.0) -> list[SignedStep | RefutedStep]:
    """Check steps, and replay this share of them, until one is found false. All their members count as staked."""
    outcomes: list[SignedStep | RefutedStep] = []
    findings: list[RefutedStep] = []

    def replay_some(step: SignedStep, state: TrainState) -> None:
        if secrets.SystemRandom().random() < rate:
            culprits = replay(follower.model, follower.data, state, step).culprits
            findings.extend([RefutedStep(step, culprits)] if culprits else [])

    for step in steps:
        checked = follower.check(step.views, step.entry, step.record.members, replay_some)
        outcomes.append(findings[0] if findings else checked)
        if isinstance(outcomes[-1], RefutedStep):
            break
    return outcomes
