"""Starts and stops the daemon, the background process that serves a wallet's jobs and can train.

This module also implements the protocol `session.session.Daemon`. Every command imports it, so the duties and the
peer-to-peer stack are imported only when they run.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from enum import StrEnum, auto
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from filelock import FileLock

from hydra_node.chain.wallet.password import PASSWORD_VARIABLE, Password
from hydra_node.daemon import volunteer_folder
from hydra_node.errors import HydraError
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.recovery import retry_after_restore
from hydra_node.session.registry import ProcessRecord, find_daemon, processes, request_stop
from hydra_node.session.session import Session
from hydra_node.system import autostart, supervisor
from hydra_node.system.filesystem import private_directory
from hydra_node.system.processes import python_command

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.p2p.host import Host

START_SECONDS = 300.0  # a trainer starts at low priority, on a computer that may be busy
STOP_SECONDS = 300.0  # a trainer first hands its work over


class Mode(StrEnum):
    """Why the background daemon runs, which decides when it exits and whether it may train.

    An ON_DEMAND daemon finishes the work that a command has left, such as claiming pay, and then exits. A SERVE daemon
    runs until it is stopped, and also relays for peers. An ENROLLED daemon runs with the settings that `volunteer
    start` has saved, and is the only kind that can train.
    """

    ON_DEMAND = auto()  # left by a command, and exits when no duty is left
    SERVE = auto()  # also relays for peers, until it is stopped
    ENROLLED = auto()  # takes its wallet and settings from the enrollment, so it can start at login


def command(home: Path, mode: Mode = Mode.ENROLLED) -> list[str]:
    """Return the command line that runs the background daemon for Hydra's `home`."""
    return python_command("-m", "hydra_node.daemon", str(home), mode)


def login_entry(home: Path) -> autostart.LoginEntry:
    """Return the operating system's autostart entry for the volunteer of `home`, whether or not it is installed."""
    # Each home has its own, so that trying out another network leaves the first one's in place.
    digest = hashlib.sha256(bytes(home.resolve())).hexdigest()
    return autostart.login_entry(f"hydra-volunteer-{digest[:8]}")


def spawn(session: Session, mode: Mode, password: Password | None) -> supervisor.Child:
    """Start the background daemon as a process that outlives this one, without waiting until it is ready.

    The wallet's `password` goes through a pipe, since other users can see a process's arguments.
    """
    folder = WalletNode(session).folder
    config = replace(session.config, wallet=session.wallet_name if acts_for_wallet(session) else "", data_dir=folder)
    settings = config.environment()  # not arguments, since the RPC URL may hold an API key
    environment = {name: value for name, value in os.environ.items() if name not in {PASSWORD_VARIABLE, *settings}}
    if mode is not Mode.ENROLLED:
        environment |= settings
    arguments = command(config.home, mode)
    secret = b""
    if password:
        arguments.append("--password-on-stdin")
        secret = password.encode() + b"\r\n"  # the reader strips exactly this ending
    return supervisor.start("the daemon", arguments, folder / "start.log", environment=environment, secret=secret)


def ensure_running(session: Session, mode: Mode = Mode.ON_DEMAND) -> ProcessRecord:
    """Return the record of the wallet's background daemon. If none runs, start one and wait until it serves peers.

    Raises ProcessFailedError.
    """
    folder = WalletNode(session).folder
    find = partial(find_daemon, folder)
    if record := find():
        return record
    password = session.password() if acts_for_wallet(session) and session.needs_password else None
    # Of two daemons that start together, one exits, and its starter would report a failure.
    with FileLock(private_directory(folder) / "starting.lock"):
        return find() or spawn(session, mode, password).wait_until_ready(find, START_SECONDS)


def acts_for_wallet(session: Session) -> bool:
    """Return whether the session's node signs for a wallet, unlike a mere relay or bootstrap peer.

    A wallet that is named but missing counts, so that a typing error fails instead of leaving data unrevealed.
    """
    return session.has_network and bool(session.host_key or session.config.wallet or session.wallets.list())


def serve(session: Session, mode: Mode = Mode.SERVE) -> Operation[None]:
    """Start the wallet's node in a thread of this process, and return an operation to wait for it or cancel it.

    The node serves content to peers and does the background work of the wallet's jobs, such as claiming pay, but does
    not train. With `Mode.ON_DEMAND`, it ends once no such work is left. Otherwise it also relays for peers, and runs
    until it is canceled.
    """
    on_demand = mode is Mode.ON_DEMAND
    client = None
    if session.has_network:
        # An on-demand daemon must notice that a devnet has stopped, so it does not wait out an outage.
        client = session.connect(signing=acts_for_wallet(session), daemon=not on_demand)
    return session.start(partial(WalletNode(session).serve, client, relays=not on_demand, until_idle=on_demand), client)


async def perform_duties(
    session: Session, host: Host, client: ChainClient, account: str, on_idle: Callable[[], None]
) -> None:
    """In this process, do what the jobs of `account` need, such as revealing data and claiming rewards, until canceled.

    `on_idle` is called whenever nothing is left to do.
    """
    from hydra_node.daemon.duties import DutyRunner

    await retry_after_restore(lambda: DutyRunner(host, client, account, session.config).run(on_idle))


def enrolled_pid(home: Path) -> int | None:
    """Return the process ID of the daemon that volunteers for `home`, or None if it is not running.

    It is found even before it has reached the chain.
    """
    return next((each.pid for each in processes(volunteer_folder(home)).values()), None)


def stop(folder: Path, which: Callable[[ProcessRecord], bool] = lambda _: True) -> int:
    """Ask the processes of the data directory `folder` that `which` selects to exit, wait, and return their number.

    Raises HydraError if one still runs after five minutes.
    """
    # They are asked and never killed, since a trainer among them must first leave its job.
    asked = request_stop(folder, which)

    def remaining() -> list[int]:
        return [each.pid for name, each in processes(folder).items() if name in asked]

    supervisor.poll(lambda: not remaining(), STOP_SECONDS)
    if left := remaining():
        raise HydraError(f"process {left[0]} has not exited yet", remedy="wait, or kill it")
    return len(asked)


def warn_unattended(session: Session, wallet: str) -> None:
    """Warn the user that no background process now completes the wallet's data submissions or claims its rewards.

    The warning is given even if the chain shows no such work, because a submission's transaction may not be mined yet.
    """
    session.note(
        f"warning: no daemon now reveals data, claims rewards or fetches results for the wallet {wallet}, "
        "and data that is not revealed in time loses its bond; "
        f"if `hydra-node volunteer status --wallet {wallet}` lists duties, "
        f"run: hydra-node volunteer start --no-train --wallet {wallet}"
    )


@contextlib.contextmanager
def warn_if_daemon_lost(session: Session) -> Iterator[None]:
    """Wrap code that stops the wallet's daemon and starts another, and warn the user if that code raises an exception.

    The warning says that no process may now be completing the wallet's submissions or claiming its pay. There is no
    warning if no daemon ran before, or on a hosted network. The exception is always raised again.
    """
    folder = WalletNode(session).folder
    earlier = find_daemon(folder)
    try:
        yield
    except BaseException:
        if earlier and session.host_key is None:  # even if it still runs, since it may have been asked to stop
            warn_unattended(session, session.wallet_name)
        raise
