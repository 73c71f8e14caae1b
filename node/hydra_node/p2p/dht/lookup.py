"""Lookups over the network: a Walk whose questions are asked, without waiting long for the last ones."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

from hydra_node.p2p.dht.lookup_state import Contact, Walk
from hydra_node.p2p.dht.messages import Answer
from hydra_node.p2p.dht.rpc import DhtProtocol

MIN_PATIENCE = 0.05

Ask = Callable[[Contact], Coroutine[Any, Any, Answer | None]]


@dataclass(frozen=True, slots=True)
class Lookup:
    """Finds the `width` nodes nearest to a place, with `alpha` questions under way.

    `straggler` is the longest, in seconds, that a lookup which heard others waits for the last.
    """

    protocol: DhtProtocol
    width: int
    alpha: int
    straggler: float

    async def nearest(
        self,
        target: bytes,
        ask: Ask | None = None,
        *,
        named: Iterable[Contact] = (),
        enough: Callable[[], bool] = lambda: True,
    ) -> list[Contact]:
        """Ask one node after another, nearer and nearer; the nearest that answered.

        `ask` is how to ask one, by default whom it knows near the target; `named` are nodes to begin with besides those
        in the table. Slow nodes are left out, unless `enough()` is false when all others have been heard.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        ask = ask or self.asking(target)
        silent: list[Contact] = []
        start = self._awake([*self.protocol.table.near(target), *named], silent)
        walk = Walk(target, self.protocol.node_id, start, width=self.width, alpha=self.alpha)
        questions = _Questions(self.straggler)
        try:
            while True:
                for contact in walk.next():
                    questions.ask(contact, ask(contact))
                if not questions.contacts:
                    # if nobody answers, it is more likely this node that was cut off
                    if silent and not (walk.nearest() and enough()):
                        walk.learn(silent)
                        silent.clear()
                        continue
                    return walk.nearest()
                hasty = bool(walk.settled and walk.nearest() and enough())
                answers = await questions.wait(self._patience(loop.time() - began) if hasty else None)
                for contact, answer in answers:
                    if answer is None:
                        walk.failed(contact)
                    else:
                        walk.answered(contact, self._awake(self.protocol.contacts_of(answer), silent))
                if hasty and not answers:
                    for contact in questions.contacts:
                        self.protocol.table.suspect((contact.host, contact.port))
                    return walk.nearest()
                # whoever names nodes that do not exist must not hold up the others
                for contact in questions.overdue():
                    walk.failed(contact)
        finally:
            await questions.close()

    def asking(self, target: bytes) -> Ask:
        """How to ask a node whom it knows near the target."""

        async def ask(contact: Contact) -> Answer | None:
            return await self.protocol.find(contact, target, records=False)

        return ask

    def heard_of(self, answer: Answer) -> list[Contact]:
        """The nodes that an answer names, without those that lately were silent."""
        return self.protocol.table.awake(self.protocol.contacts_of(answer))

    def _awake(self, contacts: list[Contact], silent: list[Contact]) -> list[Contact]:
        """The contacts without those that lately were silent, which go into `silent`."""
        awake = self.protocol.table.awake(contacts)
        if len(awake) < len(contacts):
            silent += [contact for contact in contacts if contact not in awake]
        return awake

    def _patience(self, took: float) -> float:
        """How long to wait for the last ones: twice as long as the others took, within bounds."""
        return min(self.straggler, max(MIN_PATIENCE, 2 * took))


class _Questions:
    """The questions of a lookup that are under way. Each is overdue after `grace` seconds and may still be answered."""

    def __init__(self, grace: float) -> None:
        self._grace = grace
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Answer | None], Contact] = {}
        self._due: dict[Contact, float] = {}

    @property
    def contacts(self) -> list[Contact]:
        """Who was asked and has not answered."""
        return list(self._tasks.values())

    def ask(self, contact: Contact, question: Coroutine[Any, Any, Answer | None]) -> None:
        """Begin a question."""
        self._tasks[asyncio.create_task(question)] = contact
        self._due[contact] = self._loop.time() + self._grace

    async def wait(self, patience: float | None) -> list[tuple[Contact, Answer | None]]:
        """The next answers, in the order of asking, so that a simulation runs the same again.

        None come if for `patience` seconds, or until a question is overdue, nobody answers.
        """
        if patience is None:
            timeout = max(0.0, min(self._due.values()) - self._loop.time()) if self._due else None
        else:
            timeout = patience if self._due else 0.0
        done, _ = await asyncio.wait(self._tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        answers = [(self._tasks.pop(task), task.result()) for task in list(self._tasks) if task in done]
        for contact, _ in answers:
            self._due.pop(contact, None)
        return answers

    def overdue(self) -> list[Contact]:
        """Who has become overdue since the last call."""
        now = self._loop.time()
        late = [contact for contact, due in self._due.items() if due <= now]
        for contact in late:
            del self._due[contact]
        return late

    async def close(self) -> None:
        """Ask no more."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
