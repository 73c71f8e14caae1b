"""A list on disk of the jobs that still need work, so that a restarted validator need not examine all past jobs."""

import logging

import msgspec

from hydra_node.chain.bindings.events import Accepted
from hydra_node.chain.contracts.lifecycle import retained_until
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.system import filesystem
from hydra_node.system.logs import log_refusal
from hydra_validator.committee.judge import Services, deployment_folder


class PendingJobs:
    """The jobs for which one duty of a validator is unfinished, each with the chain time from which it is due.

    A duty is, for example, deleting a job's data. Every running job is added automatically. A job that opened and ended
    while the validator was offline is never added, since it has left nothing to do. Only one task may use an instance.
    """

    def __init__(self, services: Services, duty: str) -> None:
        """Read the saved jobs of a duty. This blocks, and the chain must have been polled once.

        If the file is lost, the list begins with the jobs that this validator has accepted and must still keep.
        """
        client = services.watch.client
        self._history = history = client.history
        self._file = deployment_folder(services, "pending") / f"{duty}.json"
        self._saved: dict[int, int] | None = None
        try:
            self._due_at = msgspec.json.decode(filesystem.read_shared(self._file), type=dict[int, int])
        except FileNotFoundError, ValueError:
            accepted = {event.job_id for event in history.find(Accepted, validator=client.address)}
            self._due_at = {job_id: 0 for job_id in accepted if (retained_until(history, job_id) or 0) >= history.now}

    def due(self, now: int) -> list[int]:
        """Return the IDs of the jobs that are due at the chain time `now`, oldest first.

        This also adds the jobs that are running, and saves all changes since the last call.
        """
        for job_id in running_jobs(self._history):
            self._due_at.setdefault(job_id, 0)
        if self._due_at != self._saved:
            try:
                filesystem.private_directory(self._file.parent)
                filesystem.write_private(self._file, msgspec.json.encode(self._due_at))
                self._saved = self._due_at.copy()
            except OSError as error:  # a full disk must not stop a vote; the next call tries again
                log_refusal(logging.getLogger(__name__), "cannot save the list of pending jobs: %s", error)
        return sorted(job_id for job_id, time in self._due_at.items() if time <= now)

    def postpone(self, job_id: int, until: int) -> None:
        """Leave a job out of `due` before the chain time `until`."""
        self._due_at[job_id] = until

    def finish(self, job_id: int) -> None:
        """Remove a job for which the duty is done."""
        del self._due_at[job_id]
