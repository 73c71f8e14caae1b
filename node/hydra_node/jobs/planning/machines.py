"""The kind of machine for which a job is planned: how much memory it has, and how fast its graphics card is.

Without a card, a trainer counts as one core of the sponsor's machine. A card's speed is stated relative to that core,
by the time that each takes for a large product of matrices. So the sponsor needs no card in order to plan for one.
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.models.options import DEFAULT_MEMORY, TrainingOptions
from hydra_node.networks.computers import Computer, ComputerState

CARD_HOST_MEMORY = 16.0  # GB, as in most computers that have a graphics card
MIN_CHOSEN_CARD = 6.0  # GB. A job that is planned for a smaller card could be worse than one for laptops.
# These three are assumptions. Together, they give a card with 24 GB a third of the 2,413 tokens a second that torchtune
# reports for an RTX 4090 and Llama-3.1-8B in 4 bits. Within a generation, a card's speed grows with its memory.
_SPEED_PER_GIGABYTE = 1e12  # multiply-adds per second
_CARD_EFFICIENCY = 0.5  # a card spends more of its time outside the products than a core does
_LAUNCH_SECONDS = 0.02  # that a card needs for a micro-batch, however small
_MAX_SPEED_RATIO = 10  # of a member's report to the speed that is usual for the card's size


class MachineKind(NamedTuple):
    """The smallest machine that should train a job.

    Attributes:
        memory: Its main memory in GB.
        card: The memory of its graphics card in GB, or 0 if it computes on its CPU.
        card_speed: The card's multiply-adds per second in a large product.
        is_measured: Whether members' computers have measured `card_speed`. Otherwise it follows from the card's size.
    """

    memory: float = DEFAULT_MEMORY
    card: float = 0.0
    card_speed: float = 0.0
    is_measured: bool = False

    @classmethod
    def choose(
        cls, options: TrainingOptions, computers: Sequence[Computer] = (), ceiling_bytes: float = math.inf
    ) -> MachineKind:
        """Return the kind that a sponsor's `options` name, completed from any `computers` of a hosted network.

        If the sponsor names no card, the job is planned for the larger half of the members' cards. So one old card
        does not make a job round its weights, and among three or more, no one report decides anything.
        The memory is at most `ceiling_bytes`, which is what the network requires of its validators.
        """
        present = [each for each in computers if each.state is not ComputerState.AWAY]
        card = options.card
        if card is None:
            card = _typical_card([each for each in present if has_card(each, MIN_CHOSEN_CARD)])
        if not card:
            return cls(min(options.memory, ceiling_bytes / 1e9))
        owners = [each for each in present if has_card(each, card)]
        memory = options.memory
        if memory == DEFAULT_MEMORY:
            memory = max(memory, min((each.memory for each in owners), default=CARD_HOST_MEMORY))
        usual = _SPEED_PER_GIGABYTE * card
        speed = min(statistics.median_low([each.card_speed for each in owners] or [usual]), _MAX_SPEED_RATIO * usual)
        return cls(min(memory, ceiling_bytes / 1e9), card, speed, is_measured=bool(owners))


def has_card(computer: Computer, gigabytes: float) -> bool:
    """Return whether a computer trains on a graphics card that has at least so many `gigabytes`."""
    return computer.card_speed > 0 and computer.card >= gigabytes


def card_speedup(card_speed: float, core_speed: float, micro_batch_seconds: float) -> float:
    """Estimate how many times as fast as one core a graphics card trains a job.

    The result is at least 1, since a trainer computes a tiny model on its CPU.

    Args:
        card_speed: The card's multiply-adds per second in a large product, or 0 for a trainer without one.
        core_speed: The same for the core.
        micro_batch_seconds: The time that the core needs for one of the job's micro-batches.
    """
    if not card_speed:
        return 1.0
    card_seconds = _LAUNCH_SECONDS + micro_batch_seconds * core_speed / (_CARD_EFFICIENCY * card_speed)
    return max(1.0, micro_batch_seconds / card_seconds)


def _typical_card(owners: Sequence[Computer]) -> float:
    """Return the most GB that at least half of the `owners`' cards have, or 0 without any owner."""
    return statistics.median_high([each.card for each in owners] or [0.0])
