"""The volunteer's process, which takes job after job: `python -m hydra_node.daemon HOME`.

At login it has no terminal, perhaps no network yet, and nobody to restart it. So it keeps its own log, tries again
after a failure, and publishes the reason for `volunteer status`.
"""

import argparse
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from concurrent.futures import CancelledError
from dataclasses import dataclass
from logging.handlers import RotatingFileHandler
from pathlib import Path

from filelock import FileLock, Timeout
from msgspec.structs import replace

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.password import Password, read_password, withhold_from_descendants
from hydra_node.daemon import LOG_FILE, background, folder_of, pause, saved_password, training
from hydra_node.daemon.activity import NOT_RUNNING, Activity, State, publish
from hydra_node.daemon.enrollment import Enrollment
from hydra_node.daemon.limits import Limits, LimitSource, apply_priority
from hydra_node.errors import HydraError
from hydra_node.events import Event, Notice, Topic
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.roles.trainer.options import TrainerOptions
from hydra_node.session.config import STANDARD_INPUT, Config
from hydra_node.session.node import Node
from hydra_node.session.registry import Rank, Registration, register
from hydra_node.session.session import Session
from hydra_node.system import allocator, processes, supervisor, terminal

RETRY_SECONDS = 30.0
STOP_POLL_SECONDS = 0.5

_log = logging.getLogger("hydra_node.volunteer")


@dataclass(frozen=True)
class Service:
    """Trains as the `enrollment` of `home` allows."""

    home: Path
    enrollment: Enrollment

    def run(self, password_file: Path | None) -> None:
        """Train until interrupted. Without any password file, the password comes from the keyring."""
        try:
            apply_priority(self.home)
            file = password_file or Config.load(home=self.home).password_file
            password = read_password(file) if file else saved_password.load(self.enrollment.keyring_entry)
        except HydraError as error:  # trying again could open the keyring's dialog over and over
            self._publish(State.STOPPED, str(error))
            return
        while True:
            try:
                self._train(password)
            except DirectoryBusyError as error:  # the owner has started another trainer with this wallet
                _log.warning("%s", error)
                return
            except CancelledError:  # by `node stop`
                return
            except Exception as error:  # noqa: BLE001  it is logged and published
                _log.exception("the trainer failed")
                self._wait_after(error)

    def _train(self, password: Password) -> None:
        enrollment = self.enrollment
        config = Config.load(home=self.home, wallet=enrollment.wallet)
        session = Session(config, self.on_event, lambda _question: False, background, password)
        reader = session.reader  # this reports an unreachable chain, for which a daemon would wait in silence
        if reader.escrow.address != enrollment.escrow:  # a link joined since must not spend this wallet's ether
            raise HydraError("the settings now name another network", remedy="run: hydra-node volunteer start")
        self.review_audits(reader)
        folder = Node(session).folder / "training"
        # It never adds stake. A faulty machine would otherwise lose one top-up after another, with nobody watching.
        options = TrainerOptions(folder, stake=0, min_pay=enrollment.min_pay_wei, follow=True)
        limits = LimitSource(self.home, defaults=Limits.for_volunteer())
        training.launch(session, session.connect(signing=True, daemon=True), options, limits).wait()

    def on_event(self, event: Event) -> None:
        """Log one of the trainer's events, and pause after a failed audit."""
        if event.message:
            _log.info("%s", event)
        if isinstance(event, Notice) and event.topic in (Topic.EXPELLED, Topic.BANNED):
            self._pause_after_audit(event.job)

    def review_audits(self, reader: ChainClient) -> None:
        """Pause if the wallet was slashed while the computer was off. No trainer returns to such a job to say so."""
        unfinished = Activity.starting(self.home, self.enrollment.wallet, folder_of(self.home)).jobs
        for job_id in unfinished:
            if reader.training.trainer(job_id, self.enrollment.address).banned:
                self._pause_after_audit(job_id)

    def _pause_after_audit(self, job_id: int | None) -> None:
        """Pause once for each job. A faulty machine would otherwise lose the rest of its stake in the next ones."""
        noted = folder_of(self.home) / f"failed-audit-{self.enrollment.escrow}-{job_id}"
        if not noted.exists():
            reason = f"validators found a wrong result in job {job_id}, so this computer may be faulty"
            pause.begin(self.home, pause.Pause(reason))
            noted.touch()

    def _wait_after(self, error: Exception) -> None:
        self._publish(State.WAITING, str(error))
        try:
            supervisor.poll(lambda: False, RETRY_SECONDS)  # one long sleep would delay a request to stop
        except KeyboardInterrupt:
            self._publish(State.STOPPED, NOT_RUNNING)
            raise

    def _publish(self, state: State, detail: str) -> None:
        _log.info("%s: %s", state, detail)
        report = Activity.starting(self.home, self.enrollment.wallet, folder_of(self.home))
        publish(self.home, replace(report, state=state, detail=detail))


def main() -> None:
    """Run the volunteer of a home, unless it already runs."""
    terminal.prepare_streams()
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("home", type=Path)
    parser.add_argument("--password-on-stdin", dest="password_file", action="store_const", const=STANDARD_INPUT)
    arguments = parser.parse_args()
    home = arguments.home.absolute()
    enrollment = Enrollment.load(home)
    if enrollment is None:
        sys.exit(f"{home} has no volunteer; run: hydra-node volunteer start")
    os.environ.update(enrollment.variables, HYDRA_HOME=str(home))

    folder = folder_of(home)
    try:
        only_one = FileLock(folder / "volunteer.lock").acquire(timeout=0)
    except Timeout:
        sys.exit("the volunteer is already running")
    with only_one, register(folder, Rank.SERVICE) as me, contextlib.suppress(KeyboardInterrupt):
        _prepare_process(folder / LOG_FILE)
        threading.Thread(target=_interrupt_on_request, args=(me,), daemon=True).start()
        Service(home, enrollment).run(arguments.password_file)
    # The interpreter would wait for a thread that is blocked on an endpoint. All work in threads is crash-safe.
    os._exit(0)


def _prepare_process(log: Path) -> None:
    allocator.retain_freed_memory()
    processes.protect_descendants()
    withhold_from_descendants()
    processes.on_stop_request(signal.default_int_handler)
    if sys.platform == "linux":
        with contextlib.suppress(PermissionError):  # it already leads a session or a group
            os.setsid()  # so that `priority.lower` can lower a whole session
    handler = RotatingFileHandler(log, maxBytes=supervisor.MAX_LOG_BYTES, backupCount=1, encoding="utf-8")
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    _log.setLevel(logging.INFO)


def _interrupt_on_request(me: Registration) -> None:
    while not me.must_stop:
        time.sleep(STOP_POLL_SECONDS)
    signal.raise_signal(signal.SIGINT)


if __name__ == "__main__":
    main()
