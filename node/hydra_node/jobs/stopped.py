"""The record of each job that a host has stopped because it held a withdrawn item, and of the job that follows it.

The chain says only that the job was canceled. The host therefore writes `stopped/N.json` in its folder before it
cancels job N, and whatever is left to do after a crash follows from that file. `follow_up` opens the new job.
"""

from enum import StrEnum, auto
from pathlib import Path

import msgspec

from hydra_node.jobs.records import load_record, save_record
from hydra_node.session.own_host import HOST_FOLDER, is_hosted_in
from hydra_node.session.session import Session

STOPPED_FOLDER = "stopped"


class StopState(StrEnum):
    """What has become of a job that a host has stopped. Only `WAITING` can change."""

    WAITING = auto()
    CONTINUED = auto()
    FINISHED = auto()
    FAILED = auto()
    LEFT_TO_MEMBER = auto()


class StoppedJob(msgspec.Struct, frozen=True, kw_only=True):
    """A job that a host has stopped because of a withdrawal.

    Attributes:
        number: The job's number.
        stopped_at: When the host decided to stop the job, in Unix seconds.
        state: Whether a new job follows.
        follow_up: The number of the new job, or 0.
        starts_over: Whether the new job has begun with the untrained model.
        failure: Why the latest attempt to open the new job has failed, or "".
    """

    number: int
    stopped_at: int
    state: StopState
    follow_up: int = 0
    starts_over: bool = False
    failure: str = ""

    def describe(self) -> str:
        """Return one sentence for the host's owner on why the job was stopped, and on what follows it."""
        match self.state:
            case StopState.WAITING if self.failure:
                sequel = f"the host keeps trying to open a new job without the item: {self.failure}"
            case StopState.WAITING:
                sequel = "once its work has been checked, a new job goes on without the item"
            case StopState.CONTINUED:
                how = "starts over" if self.starts_over else "goes on from its last step"
                sequel = f"job {self.follow_up} {how}, without the item"
            case StopState.FINISHED:
                sequel = "it has taken all its steps all the same"
            case StopState.FAILED:
                sequel = f"start a new job yourself, since the host could not: {self.failure}"
            case StopState.LEFT_TO_MEMBER:
                sequel = "tell the member who started it, who can start a new one"
        return f"job {self.number} was stopped because somebody has withdrawn an item of its data; {sequel}"

    def save(self, home: Path) -> None:
        """Write this record durably into the folder of the host in Hydra's `home`."""
        save_record(home / HOST_FOLDER / STOPPED_FOLDER / f"{self.number}.json", self)


def load_stopped_job(home: Path, number: int) -> StoppedJob | None:
    """Return the record of the job `number` if the host in Hydra's `home` has stopped it, and otherwise None."""
    return load_record(home / HOST_FOLDER / STOPPED_FOLDER / f"{number}.json", StoppedJob)


def list_stopped_jobs(home: Path) -> list[StoppedJob]:
    """Return the jobs that the host in Hydra's `home` has stopped, oldest first."""
    files = (home / HOST_FOLDER / STOPPED_FOLDER).glob("*.json")
    numbers = sorted(int(each.stem) for each in files if each.stem.isdecimal())
    return [stopped for number in numbers if (stopped := load_stopped_job(home, number))]


def stopped_by_own_host(session: Session, number: int) -> StoppedJob | None:
    """Return the record of the job `number` if the session's network is its home's own, and has stopped that job."""
    home = session.config.home
    return load_stopped_job(home, number) if is_hosted_in(home, session.host_key) else None


def last_model_folder(home: Path, number: int) -> Path:
    """Return where the host in `home` exports the last checkpoint of a stopped job. Nothing else uses the parent."""
    # The new job's card gives the folder's name as its base model.
    return home / HOST_FOLDER / STOPPED_FOLDER / str(number) / f"hydra-job-{number}"
