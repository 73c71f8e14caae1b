"""Draw from the certified steps that a member has not followed.

A member that returns to the head needs only the state there. But cheats can make it return, by forcing a restart while
it is behind, or by showing it a rival branch. The steps in between are paid, so they must not escape its draws.
"""

import asyncio
import contextlib
from functools import partial

from hydra_node.allreduce.core.log import Entry
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs.head import Certification, Head
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.journal import UnavailableError, parse_entry, step_file, step_limit
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, check_signed
from hydra_validator.audit import sandboxed
from hydra_validator.audit.backlog import Backlog
from hydra_validator.audit.replayer import Replayer, work_of
from hydra_validator.audit.workbench import Workbench
from hydra_validator.events import StepsSkipped


class MissedSteps:
    """Tracks how far a member has drawn, starting at `head`, and makes up for the rest.

    Attributes:
        step: The number of certified steps from which it has drawn. The journal must keep the state there in reach.
    """

    def __init__(self, bench: Workbench, backlog: Backlog, replayer: Replayer, head: Head) -> None:
        self.step = head.step
        self._state = head.state
        self._bench = bench
        self._backlog = backlog
        self._replayer = replayer
        self._followed: dict[int, bytes] = {}  # the digest of each later record, by the number of steps up to it

    def on_checked(self, step: int, record: bytes) -> None:
        """Note that the member has drawn from the zero-based `step`, which may yet turn out to be a rival one."""
        self._followed[step + 1] = record

    def on_head(self, head: Head) -> None:
        for certification in self._later(head):
            certificate = certification.certificate
            if self._followed.get(certificate.step) == certificate.record:
                self._move_to(certificate.step, certificate.state)

    async def draw_up_to(self, head: Head) -> None:
        """Fetch and draw from the missed steps, as far as anybody still has them."""
        bench = self._bench
        self.on_head(head)
        missed = self._later(head)
        try:
            # At a rate of 1, the signers have replayed them.
            if missed and 0 < self._backlog.sampling.spec.audit_rate < 1:
                await bench.follow("the state", partial(sandboxed.rewind, bench.setting, self.step, self._state))
                for certification in missed:
                    await self._draw_from_segment(certification)
        except HydraError as error:
            text = f"could not sample all of the steps {self.step:,} to {head.step - 1:,}: {error}"
            bench.report(StepsSkipped(text, first=self.step, stop=head.step))
        self._move_to(head.step, head.state)

    async def _draw_from_segment(self, certification: Certification) -> None:
        bench = self._bench
        client = bench.services.watch.client
        swarm = swarm_id(client, bench.job_id, certification.attempt)
        trainers = enrollment_of(client, bench.job_id).wallets
        for step in await bench.segment(certification) or ():
            # Accusing an unsigned step, which a captured committee could certify, would cost this member its bond.
            await asyncio.to_thread(check_signed, step, {swarm}, trainers, bench.spec.parameters)
            await self._draw_from(step)

    async def _draw_from(self, step: SignedStep) -> None:
        bench = self._bench
        work = work_of(step.record)
        while self._backlog.is_full:
            await bench.services.watch.next_update()
        is_new = self._followed.get(work.step + 1) != work.record
        replays = self._replayer.draw(work) if is_new else []
        save_as = str(self._replayer.file_of(work.record)) if replays else ""

        async def fetch(peer: str) -> Entry:
            data = await bench.sources.read(peer, step_file(work.step), step_limit(bench.spec))
            return await asyncio.to_thread(parse_entry, data)

        offers = bench.sources.step_offers(lambda status: status.steps > work.step, fetch)
        async with contextlib.aclosing(offers):
            async for entry in offers:
                with contextlib.suppress(InvalidStepError):  # another source may have the certified one
                    call = partial(sandboxed.apply_certified, bench.setting, step, entry, save_as)
                    await bench.follow(f"the certified step {work.step}", call)
                    self._replayer.add(replays)
                    return
        raise UnavailableError(f"no peer has step {work.step:,} any more")

    def _later(self, head: Head) -> list[Certification]:
        return [each for each in head.certifications if each.first_step >= self.step]

    def _move_to(self, step: int, state: bytes) -> None:
        self.step = step
        self._state = state
        self._followed = {number: record for number, record in self._followed.items() if number > step}
