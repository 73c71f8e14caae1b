"""The daemon's process: `python -m hydra_node.daemon HOME MODE`.

An enrolled daemon may start at login, with no terminal, perhaps no network yet, and nobody to restart it. So it tries
again after a failure, and publishes the reason for `volunteer status`. In the other modes, a command waits for the
start and reports a failure.
"""

import argparse
import contextlib
import logging
import math
import os
import signal
import sys
import threading
import time
from concurrent.futures import CancelledError
from dataclasses import dataclass
from functools import partial
from logging.handlers import RotatingFileHandler
from pathlib import Path

from filelock import FileLock, Timeout
from msgspec.structs import replace

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.rollbacks import ChainReplacedError
from hydra_node.chain.wallet.password import Password, read_password, withhold_from_descendants
from hydra_node.daemon import LOG_FILE, background, pause, saved_password, volunteer_folder
from hydra_node.daemon.activity import NOT_RUNNING, Activity, TrainerState, publish
from hydra_node.daemon.background import Mode
from hydra_node.daemon.enrollment import Enrollment
from hydra_node.daemon.onboarding import enroll_on_new_chain
from hydra_node.errors import HydraError
from hydra_node.events import Event, Listener, Notice, Topic
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.session.config import STANDARD_INPUT, Config, LimitSource, apply_priority, current
from hydra_node.session.limits import Limits
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.recovery import is_disk_full
from hydra_node.session.registry import Rank, Registration, register
from hydra_node.session.session import Session
from hydra_node.system import allocator, filesystem, processes, supervisor, terminal

RETRY_SECONDS = 30.0
STOP_POLL_SECONDS = 0.5
_NEW_CHAIN = "the host has replaced its chain, and this computer is about to join the new one"

_log = logging.getLogger("hydra_node.daemon")


@dataclass
class EnrolledDaemon:
    """The daemon of a computer that volunteers. It runs the wallet's node, and trains if the owner has agreed to that.

    Attributes:
        home: Hydra's home directory.
        enrollment: The saved wallet, network and options to use.
    """

    home: Path
    enrollment: Enrollment

    def run(self, password_file: Path | None) -> None:
        """Serve, and train if enrolled to, until interrupted. After a failure, start again in 30 seconds.

        A wallet's password comes from `password_file`, or else from the configured file, or else from the system's
        keyring.
        """
        password = None
        try:
            if self.enrollment.trains:
                apply_priority(self.home)
            if self.enrollment.keyring_entry:
                file = password_file or Config.load(home=self.home).password_file
                password = read_password(file) if file else saved_password.load(self.enrollment.keyring_entry)
        except HydraError as error:  # trying again could open the keyring's dialog over and over
            self._publish(TrainerState.STOPPED, str(error))
            return
        while True:
            with contextlib.ExitStack() as running:
                try:
                    self._start(password, running).wait()
                except CancelledError:  # by a request to stop the node
                    return
                except DirectoryBusyError as error:  # the owner runs another trainer, whose report must stay
                    _log.warning("%s", error)
                    _wait_to_retry()
                except ChainReplacedError:
                    running.close()
                    self._wait_after(_NEW_CHAIN)
                except Exception as error:  # noqa: BLE001  it is logged and published
                    _log.exception("the daemon failed, and will try again")
                    self._wait_after(str(error))

    def _start(self, password: Password | None, running: contextlib.ExitStack) -> Operation[None]:
        """Start the work that the enrollment allows, until `running` closes, and return the part to wait for."""
        enrollment = self.enrollment
        config = Config.load(home=self.home, wallet=enrollment.wallet)
        session = _open_session(config, self.on_event, password)
        reader = session.reader  # this reports an unreachable chain, for which a daemon would wait in silence
        if reader.escrow.address != enrollment.escrow:
            # A link that was joined since must not spend this wallet's ether. An account is valid with one host only.
            if session.host_key is None or session.address != enrollment.address:
                raise HydraError("the settings now name another network", remedy="run: hydra-node volunteer start")
            enrollment = self.enrollment = enroll_on_new_chain(session, enrollment)
        session.unlock()  # a daemon with an outdated password must not replace one that can reveal data
        node = WalletNode(session)
        background.stop(node.folder, lambda each: each.until_idle)
        if not enrollment.trains:
            self._publish(TrainerState.STOPPED, NOT_RUNNING)  # in place of an earlier failure
            return running.enter_context(background.serve(session))

        from hydra_node.daemon import training  # a daemon that only serves is spared the trainer's libraries
        from hydra_node.trainer.options import TrainerOptions

        self.review_audits(reader)
        # It never adds stake. A faulty machine would otherwise lose one top-up after another, with nobody watching.
        options = TrainerOptions(node.folder / "training", stake=0, min_pay=enrollment.min_pay_wei, follow=True)
        limits = LimitSource(self.home, defaults=Limits.for_volunteer())
        client = session.connect(signing=True, daemon=True)
        trainer = running.enter_context(training.start_confirmed(session, client, options, limits))
        # This stands by while the trainer runs the node, and continues the duties if the trainer fails.
        running.enter_context(session.start(partial(node.serve, client, relays=False)))
        return trainer

    def on_event(self, event: Event) -> None:
        """Log an event of the trainer.

        If it says that validators have found a wrong result, pause this computer's training.
        """
        _log_event(event)
        if isinstance(event, Notice) and event.topic in (Topic.EXPELLED, Topic.BANNED):
            self._pause_after_audit(event.job)

    def review_audits(self, reader: ChainClient) -> None:
        """Pause this computer's training if validators have banned its wallet from a job while the computer was off.

        A ban means that validators have found a wrong result, so further training could lose more stake. This method
        asks the chain about each unfinished job, because a trainer does not rejoin a job that has banned it, and so
        would never report the ban.
        """
        unfinished = Activity.starting(self.home, self.enrollment.wallet, volunteer_folder(self.home)).jobs
        for job_id in unfinished:
            if reader.training.trainer(job_id, self.enrollment.address).banned:
                self._pause_after_audit(job_id)

    def _pause_after_audit(self, job_id: int | None) -> None:
        """Pause once for each job. A faulty machine would otherwise lose the rest of its stake in the next ones."""
        noted = volunteer_folder(self.home) / f"failed-audit-{self.enrollment.escrow}-{job_id}"
        if not noted.exists():
            reason = f"validators found a wrong result in job {job_id}, so this computer may be faulty"
            pause.begin(self.home, pause.Pause(reason))
            noted.touch()

    def _wait_after(self, reason: str) -> None:
        self._publish(TrainerState.WAITING if self.enrollment.trains else TrainerState.STOPPED, reason)
        try:
            _wait_to_retry()
        except KeyboardInterrupt:
            self._publish(TrainerState.STOPPED, NOT_RUNNING)
            raise

    def _publish(self, state: TrainerState, detail: str) -> None:
        _log.info("%s: %s", state, detail)
        report = Activity.starting(self.home, self.enrollment.wallet, volunteer_folder(self.home))
        publish(self.home, replace(report, state=state, detail=detail))


def main() -> None:
    """Run the background process of a wallet's node, with the home folder and the mode that the command line gives."""
    terminal.prepare_streams()
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("home", type=Path)
    parser.add_argument("mode", type=Mode, choices=list(Mode))
    parser.add_argument("--password-on-stdin", dest="password_file", action="store_const", const=STANDARD_INPUT)
    arguments = parser.parse_args()
    home = arguments.home.absolute()
    _prepare_process()
    try:
        with contextlib.suppress(KeyboardInterrupt, CancelledError):
            if arguments.mode is Mode.ENROLLED:
                _run_enrolled(home, arguments.password_file)
            else:
                _serve(home, arguments.mode, arguments.password_file and read_password(arguments.password_file))
    except HydraError as error:
        _log.error("%s", error)
        sys.exit(str(error))  # the command that waits for the start quotes this
    # The interpreter would wait for a thread that is blocked on an endpoint. All work in threads is crash-safe.
    os._exit(0)


def _serve(home: Path, mode: Mode, password: Password | None) -> None:
    while True:
        session = _open_session(Config.load(home=home), _log_event, password)
        try:
            return background.serve(session, mode).wait()
        except ChainReplacedError:
            _log.info(_NEW_CHAIN)


def _run_enrolled(home: Path, password_file: Path | None) -> None:
    enrollment = Enrollment.load(home)
    if enrollment is None:
        sys.exit(f"{home} has no volunteer; run: hydra-node volunteer start")
    os.environ.update(enrollment.variables, HYDRA_HOME=str(home))

    if is_disk_full(home):  # nobody would start it again
        _log.warning("the disk is full; waiting for space")
        supervisor.poll(lambda: not is_disk_full(home), math.inf)
    folder = volunteer_folder(home)
    try:
        only_one = FileLock(folder / "volunteer.lock").acquire(timeout=0)
    except Timeout:
        sys.exit("the volunteer is already running")
    # It registers with the home as well as with its node, so that it can be stopped before it has reached a chain.
    with only_one, register(folder, Rank.SERVICE) as me:
        threading.Thread(target=_interrupt_on_request, args=(me,), daemon=True).start()
        EnrolledDaemon(home, enrollment).run(password_file)


def _open_session(config: Config, report: Listener, password: Password | None) -> Session:
    """Return a session that declines every question, and log to its node's data directory from now on."""
    session = Session(config, report, lambda _question: False, background, password)
    log = filesystem.private_directory(WalletNode(session).folder) / LOG_FILE
    handler = RotatingFileHandler(log, maxBytes=supervisor.MAX_LOG_BYTES, backupCount=1, encoding="utf-8", delay=True)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    logging.getLogger("hydra_node").setLevel((current(config.home).get("log") or "info").upper())
    return session


def _log_event(event: Event) -> None:
    if event.message:
        _log.info("%s", event)


def _wait_to_retry() -> None:
    supervisor.poll(lambda: False, RETRY_SECONDS)  # one long sleep would delay a request to stop


def _prepare_process() -> None:
    allocator.retain_freed_memory()
    processes.disable_imports_from_cwd()
    withhold_from_descendants()
    processes.on_stop_request(signal.default_int_handler)
    if sys.platform == "linux":
        with contextlib.suppress(PermissionError):  # it already leads a session or a group
            os.setsid()  # so that `priority.lower` can lower a whole session


def _interrupt_on_request(me: Registration) -> None:
    while not me.must_stop:
        time.sleep(STOP_POLL_SECONDS)
    signal.raise_signal(signal.SIGINT)


if __name__ == "__main__":
    main()
