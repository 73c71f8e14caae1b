"""`Job`, the object with which Python code follows a training job, verifies it and exports its model."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.client.escrow import EscrowHandle
from hydra_node.escrow.status import JobStatus, job_status
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.events import Listener, ModelExported
from hydra_node.system import extras

if TYPE_CHECKING:
    from torch import nn


class Job(EscrowHandle["Job"]):
    """A training job. Get one from `Client.create_job` or `Client.job`. `wait` returns the job once it is settled."""

    def status(self) -> JobStatus:
        """Return the job's current state, from the chain and from peers."""
        return job_status(self._session, self.number)

    @extras.explain_missing_imports()
    def export(self, out: str | Path, *, step: int | None = None, full_ngrams: bool = False) -> ModelExported:
        """Save the job's model at the checkpoint that validated best, with a model card that shows how to load it.

        If the request named no model and training has not matched the baseline, a cheap scikit-learn model, the export
        holds the baseline instead. This works as soon as a checkpoint is kept, and the card says if the job is not
        final yet. Validators keep a job for 30 days. In that time, another machine with the sponsor's wallet recomputes
        the checkpoints and gets the same model, and anybody else gets the last checkpoint. The owner of a hosted
        network can export an ended job's best model at any time, even with the host stopped.

        Args:
            out: A folder to create, or a .safetensors file for the weights alone.
            step: The optimizer steps of a kept checkpoint, which is exported whatever the baseline scores. See `curve`.
            full_ngrams: Whether a speech model also gets the n-grams that only one clip has. It then makes slightly
                fewer errors, but whoever has the folder can read every transcript and written text from it.

        Raises:
            NoModelError: The job has no checkpoint, or none yet.
            HydraError: The best checkpoint is lost and cannot be recomputed, or the checkpoints cannot be scored.
        """
        from hydra_node.jobs.export import export_model
        from hydra_node.jobs.kept_models import kept_instead_of_job
        from hydra_node.jobs.model_keeping import export_kept

        if kept := kept_instead_of_job(self._session, self.number):
            return export_kept(self._session, kept, Path(out), step, full_ngrams=full_ngrams)
        return export_model(self._session, self.number, Path(out), step, full_ngrams=full_ngrams)

    def curve(self) -> ValidationCurve:
        """Return the validation score of each checkpoint that this machine has measured so far, and the baseline's.

        This only reads saved results, and computes nothing.
        """
        from hydra_node.jobs.checkpoints.folder import RunFolder

        return RunFolder.of_job(self._session.config.home, self._session.reader, self.number).curve()

    def load_into(self, model: nn.Module) -> None:
        """Copy the trained parameters into a module like the one in the request. Its frozen ones stay as they are.

        Raises:
            NoModelError: The job has no checkpoint, or none yet.
            UnsupportedModelError: The module lacks one of the job's parameters. Nothing has been copied.
        """
        from hydra_node.jobs.export import load_into

        load_into(self._session, self.number, model)

    def verify(self, *, accuse: bool = False, threads: int | None = None, ray: str = "") -> bool:
        """Recompute the job's certified training steps, and return whether they are correct and lead to its model.

        This repeats all of the job's computation. A Ray cluster does so in parallel, between the checkpoints that this
        machine has kept. After an interruption, another call resumes.

        Args:
            accuse: Whether to accuse a false step on chain, for a bond. Only this needs a wallet.
            threads: CPU threads that compute on this machine. Default: all.
            ray: Address of a trusted Ray cluster to replay on, such as "auto".
        """
        from hydra_node.jobs.verify import verify_job

        return verify_job(self._session, self.number, accuse=accuse, threads=threads, ray=ray)

    async def _follow(self, report: Listener) -> Job:
        from hydra_node.jobs.follow import ModelExporter, resume

        await resume(self._session, report, self.number, ModelExporter(self._session))
        return self
