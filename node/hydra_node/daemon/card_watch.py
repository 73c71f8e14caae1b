"""Know which graphics cards a running trainer may use, and give each up while its owner needs it.

A card has no priorities: a game that shares it with a trainer gets about half of its time, and what is left of its
memory. So a trainer gives way sooner than for a busy processor.
"""

import contextlib
import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hydra_node.daemon.owner_load import LastingLoad
from hydra_node.machine import graphics_cards
from hydra_node.machine.card_load import CardMeter
from hydra_node.machine.graphics_cards import CardReport

BUSY_CARD_SECONDS = 4.0  # of load, after which a trainer frees the card


class CardDecision(NamedTuple):
    """The `device` on which a trainer may compute now, or whether it `must_pause`."""

    device: str
    must_pause: bool = False


def decide(device: str, usable: Sequence[str], busy: set[str]) -> CardDecision:
    """Return where a trainer computes, given the setting `device`, its `usable` cards, and those that are `busy`.

    With no card left it pauses, because the CPU could not keep up with a card's share, and a game needs the CPU too.
    """
    free = [card for card in usable if card not in busy]
    if len(free) == len(usable):
        return CardDecision(device)
    return CardDecision(",".join(free)) if free else CardDecision(device, must_pause=True)


@dataclass
class _WatchedCard:
    report: CardReport
    meter: CardMeter | None
    load: LastingLoad = field(default_factory=lambda: LastingLoad(BUSY_CARD_SECONDS))

    @property
    def may_be_used(self) -> bool:
        """Whether a job may compute on the card. A job tests its cards itself, and a fault may have passed by then."""
        return not self.report.fault or (self.report.may_recover and self.meter is not None)


async def _tested_cards(device: str) -> list[_WatchedCard]:
    """Survey the cards that a `device` selects, and keep all jobs of this process off those that compute wrongly."""
    reports = await graphics_cards.survey(device)
    if not reports:
        return []
    from hydra_node.compute.exact import devices
    from hydra_node.compute.exact.guard import CardFault

    for report in reports:
        if report.is_wrong:
            devices.report_fault(CardFault(report.name, report.fault, is_wrong=True))
    for fault in devices.wrong_cards():  # the survey's sandbox knows nothing of earlier faults
        reports = [
            each._replace(fault=fault.reason, is_wrong=True) if each.name == fault.card else each for each in reports
        ]
    return [_WatchedCard(each, CardMeter(each.uuid) if each.uuid else None) for each in reports]


class CardWatch:
    """Keeps the state of a trainer's graphics cards: their tests, their faults during jobs, and their other users."""

    def __init__(self) -> None:
        self._surveyed = ""  # the value of the setting `device` whose cards were last tested
        self._has_new_job = False
        self._cards: list[_WatchedCard] = []
        self._faults: dict[str, str] = {}
        self._measured_at: float | None = None

    async def keep_tested(self, device: str) -> None:
        """Test the cards if the setting `device` has changed, and after `begin_job` those whose fault may pass."""
        has_new_job, self._has_new_job = self._has_new_job, False
        doubtful = [card.report.name for card in self._cards if card.report.may_recover and not card.load.is_busy]
        is_driver_doubtful = "cuda" in doubtful  # which has then listed no card
        if device != self._surveyed or (has_new_job and is_driver_doubtful):
            await self.survey(device)
        elif has_new_job and doubtful:
            retested = {card.report.name: card for card in await _tested_cards(",".join(doubtful))}
            self._cards = [retested.get(card.report.name, card) for card in self._cards]

    async def survey(self, device: str) -> None:
        """Test and time the cards that the setting `device` selects, and watch those from now on."""
        self._cards = await _tested_cards(device)
        self._measured_at = None
        self._surveyed = device

    def check(self, device: str, busy_limit: float, *, is_training: bool) -> CardDecision:
        """Measure the other programs on each card, and decide where the trainer may compute. Blocking.

        Args:
            device: The setting of that name.
            busy_limit: The fraction of a card above which it counts as busy. With 1, no card ever does.
            is_training: Whether the trainer may have computed since the last check.
        """
        now = time.monotonic()
        seconds = 0.0 if self._measured_at is None else now - self._measured_at
        self._measured_at = now
        usable = [card for card in self._selected(device) if card.may_be_used]
        for card in usable:
            if busy_limit == 1:
                card.load = LastingLoad(BUSY_CARD_SECONDS)
            elif card.meter is not None:
                load = card.meter.measure()
                share = load.share(is_hydra_on_it=is_training and not card.load.is_busy) if load else 0.0
                card.load.observe(is_over=share > busy_limit, seconds=seconds)
        busy = {card.report.name for card in usable if card.load.is_busy}
        return decide(device, [card.report.name for card in usable], busy)

    def describe(self, device: str, busy_limit: float) -> tuple[str, ...]:
        """Return a line for each card, with its speed, and why the trainer does not use it if it does not."""
        lines = []
        for card in self._selected(device):
            name = card.report.name
            objection = graphics_cards.busy_reason(busy_limit) if card.load.is_busy else self._faults.get(name, "")
            lines.append(f"{name}: {card.report.describe(objection)}")
        return tuple(lines or filter(None, [graphics_cards.untested_line(device)]))

    def capacity(self, device: str) -> tuple[float, float]:
        """Return the advertised GB of the smallest card that has passed its tests, and the speed of all such cards."""
        good = [card.report for card in self._selected(device) if not card.report.fault]
        # A card is sold by its gibibytes, of which its driver keeps a few percent.
        sizes = (round(each.memory_bytes / 2**30) for each in good)
        return min(sizes, default=0), sum(each.speed for each in good)

    def _selected(self, device: str) -> list[_WatchedCard]:
        return self._cards if device == self._surveyed else []

    def begin_job(self) -> None:
        """Forget why cards were given up in the last job, except for those that this process never uses again.

        The next `keep_tested` also gives another chance to the cards that have failed their test without a wrong bit.
        """
        self._has_new_job = True
        if self._faults:
            from hydra_node.compute.exact import devices

            self._faults = {fault.card: fault.reason for fault in devices.wrong_cards()}

    @contextlib.contextmanager
    def recording_faults(self) -> Iterator[None]:
        """Return a context in which each card that a job gives up is noted for `describe`."""
        from hydra_node.compute.exact import devices
        from hydra_node.compute.exact.guard import CardFault

        def note(record: logging.LogRecord) -> bool:
            match record.args:
                case (CardFault(card=card, reason=reason),):
                    self._faults[card] = reason
            return True

        devices.logger.addFilter(note)  # `devices.report_fault` logs each fault, wherever it was found
        try:
            yield
        finally:
            devices.logger.removeFilter(note)
