"""The jobs that still need something from a validator, so that a restart does not go through all that have ended."""

import logging
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.chain.bindings.events import Accepted
from hydra_node.chain.contracts.lifecycle import retained_until
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.events.store import EventStore
from hydra_node.system import filesystem
from hydra_validator.committee.judge import Services

_log = logging.getLogger(__name__)


class Agenda:
    """The jobs for which one duty is unfinished, each with the chain time from which it is due. For a single task.

    Every running job enters it. One that opened and ended while the validator was offline has left nothing to do.
    """

    def __init__(self, file: Path, history: EventStore, due_at: dict[int, int]) -> None:
        self._file = file
        self._history = history
        self._due_at = due_at
        self._saved: dict[int, int] | None = None
        self._has_warned = False

    @classmethod
    def load(cls, services: Services, duty: str) -> Self:
        """Read a duty's agenda, once the chain has been polled. Blocking.

        If the file is lost, the agenda begins with the jobs that this validator has accepted and must still keep.
        """
        client = services.watch.client
        history = client.history
        network = f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"
        file = services.host.directory / "agendas" / f"{network}-{duty}.json"
        try:
            due_at = msgspec.json.decode(filesystem.read_shared(file), type=dict[int, int])
        except (FileNotFoundError, ValueError):
            accepted = {event.job_id for event in history.find(Accepted, validator=client.address)}
            due_at = {job_id: 0 for job_id in accepted if (retained_until(history, job_id) or 0) >= history.now}
        return cls(file, history, due_at)

    def due(self, now: int) -> list[int]:
        """Add the running jobs, save all changes, and return the jobs that are due at a chain time, oldest first."""
        for job_id in running_jobs(self._history):
            self._due_at.setdefault(job_id, 0)
        if self._due_at != self._saved:
            self._save()
        return sorted(job_id for job_id, time in self._due_at.items() if time <= now)

    def postpone(self, job_id: int, until: int) -> None:
        self._due_at[job_id] = until

    def finish(self, job_id: int) -> None:
        del self._due_at[job_id]

    def _save(self) -> None:
        try:
            filesystem.private_directory(self._file.parent)
            filesystem.write_private(self._file, msgspec.json.encode(self._due_at))
        except OSError as error:  # a full disk must not stop a vote; the next call tries again
            if not self._has_warned:
                _log.warning("cannot save %s yet: %s", self._file, error)
            self._has_warned = True
        else:
            self._saved = self._due_at.copy()
            self._has_warned = False
