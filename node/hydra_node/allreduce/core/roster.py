"""The first view of a swarm whose members do not trust each other."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Roster:
    """The `members` that begin a swarm at `first_step`, as fixed by an outside authority such as a job's committee.

    That authority checks every step, and starts a swarm with another ID when this one fails. A swarm with a roster
    therefore never recovers a lost quorum by itself, and its members vote only for steps that would pass the check.
    """

    members: frozenset[str]
    first_step: int = 0
