"""Give a waiting sponsor its model as soon as the best checkpoint is known, long before appeals have ended."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener, ModelExported, Note
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.roles.sponsor.jobs import export
from hydra_node.roles.sponsor.jobs.candidates import open_candidates
from hydra_node.roles.sponsor.jobs.trained_model import find_model
from hydra_node.session.session import Session


@dataclass
class ModelDelivery:
    """Saves a job's model as `out`, if that is given."""

    session: Session
    out: Path | None = None
    _exported: ModelExported | None = field(default=None, init=False)
    _card: bytes | None = field(default=None, init=False)

    async def deliver_early(self, ipfs: IpfsClient, number: int, report: Listener) -> None:
        """Deliver before the job has ended. A failure must not end the command, which has yet to collect the refund."""
        try:
            await self._deliver(ipfs, number, report)
        except (HydraError, OSError) as error:
            report(Note(f"warning: cannot save the model now, and will try again when the job has ended: {error}"))

    async def _deliver(self, ipfs: IpfsClient, number: int, report: Listener) -> None:
        """Save the model. Raises the errors of `find_model`."""
        if self.out is None:
            return
        report(Busy("waiting for the model"))
        home = self.session.config.home
        trained = await find_model(self.session.reader, ipfs, home, number)
        with open_candidates(ipfs, trained, home, wants_trained=export.is_weights_file(self.out)) as candidates:
            self._exported = await export.export_found(self.session, candidates, self.out, report)
        self._card = _read_card(self.out)
        if not trained.is_final:
            report(Note("you can use the model now; this command stays only until the job is settled"))

    async def conclude(self, ipfs: IpfsClient, number: int, report: Listener) -> None:
        """Once the job has ended, deliver unless that is done, and put the audit's result into an early card."""
        if self._exported is None:
            await self._deliver(ipfs, number, report)
            return
        if self.out is None or self._exported.is_final:
            return
        home = self.session.config.home
        try:
            trained = await find_model(self.session.reader, ipfs, home, number, self._exported.step)
            is_untouched = self._card and self._card == _read_card(self.out)  # its owner may have edited or moved it
            if is_untouched and str(trained.checkpoint) == self._exported.cid:
                await asyncio.to_thread(export.rewrite_card, home, ipfs, trained, self.out)
                report(Note(f"{self.out / export.CARD_FILE} now has the result of the audit"))
            best = trained.curve.best
            if best and best.step > trained.step:  # it was certified during the notice
                report(
                    Note(f"step {best.step:,} has turned out better; run: hydra-node job export {number} --out FOLDER")
                )
        except (HydraError, OSError) as error:
            report(Note(f"the card in {self.out} lacks the result of the audit: {error}"))


def _read_card(out: Path) -> bytes | None:
    file = out / export.CARD_FILE
    return file.read_bytes() if file.is_file() else None
