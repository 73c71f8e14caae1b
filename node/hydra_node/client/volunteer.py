"""The owner's controls for a computer that trains in its spare time.

Methods import what only they need, so that a pause takes effect without waiting for the trainer's libraries.
"""

import hashlib
import math
import time
from dataclasses import dataclass, replace
from pathlib import Path

from hydra_node.daemon import LOG_FILE, activity, background, folder_of, limits, pause
from hydra_node.daemon.activity import Activity
from hydra_node.daemon.earnings import Earning, earnings_of
from hydra_node.daemon.enrollment import Enrollment, lasting_password_file
from hydra_node.daemon.limits import Limits, LimitSource
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy
from hydra_node.roles.participant.account import Amount
from hydra_node.session import config
from hydra_node.session.node import Node
from hydra_node.session.session import Session
from hydra_node.system import autostart
from hydra_node.system.options import require_type
from hydra_node.system.terminal import shell_command

MAX_PAUSE_HOURS = 24 * 365


@dataclass(frozen=True, kw_only=True)
class VolunteerStatus:
    """What a computer is doing for Hydra.

    Attributes:
        trainers: One report for each wallet that has trained here, however its trainer was started.
        paused: The reason for a pause that `resume` would end, or an empty string.
    """

    trainers: list[Activity]
    paused: str
    starts_at_login: bool
    log: Path


class Volunteer:
    """This computer as a trainer that needs no attention, and gives way to its owner. Get it from `Client.volunteer`.

    A home has one volunteer. The limits, the pause and the status also cover the home's other trainers.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._home = session.config.home

    def start(self, link: str = "", *, rpc: str = "", stake: Amount = "", min_pay: Amount = "") -> int:
        """Join a network, create the wallet, wait for funds, stake, and take job after job in the background.

        It is safe to interrupt and to repeat. The event `AwaitingFunds` says what to send where. The trainer never
        adds to the stake, so no more can be lost than was agreed to here. If `start_at_login` is on, it passes to this
        wallet, whose password is saved in the same way.

        Args:
            link: What `Client.invite` returned. Default: the client's network.
            rpc: Your own RPC URL, to use instead of the link's.
            stake: The total to reach, for all jobs. By default, a wallet with less than the usual stake, which is 100
                tokens on most networks, stakes what it has, up to ten times that.
            min_pay: Skip jobs that pay less per hour. Default: as before, or else 0.1 tokens.

        Returns:
            The ID of the trainer's process, which outlives this one.
        """
        from hydra_node.daemon import onboarding

        at_login = self._login_entry().exists()
        return onboarding.start(self._session, link, rpc=rpc, stake=stake, min_pay=min_pay, at_login=at_login)

    def stop(self) -> bool:
        """Stop the trainer and its start at login, and return whether it was running. The stake stays in place."""
        self.start_at_login(enabled=False)
        self._session.report(Busy("handing the last steps over to the validators"))
        return bool(background.stop(folder_of(self._home), background.STOP_SECONDS))

    def start_at_login(self, *, enabled: bool = True) -> None:
        """Have the system start the trainer at each login, or no longer.

        Unless the client has a password file, this saves the wallet's password in the system's keyring.

        Raises:
            HydraError: `start` has not been called for this wallet, or there is neither a keyring nor a password file.
        """
        entry = self._login_entry()
        if not enabled:
            entry.remove()
            return
        from hydra_node.daemon import onboarding, saved_password

        session = self._session
        enrollment = Enrollment.load(self._home)
        if enrollment is None or enrollment.address != session.address:
            raise HydraError("this wallet does not volunteer yet", remedy="run: hydra-node volunteer start")
        if not lasting_password_file(session.config):
            saved_password.save(enrollment.keyring_entry, onboarding.verified_password(session))
        command = onboarding.service_command(self._home)
        entry.install(command)
        session.note(f"the trainer will start at login, through {entry}; to undo that: hydra-node volunteer stop")
        if not autostart.has_desktop():
            session.note(
                f"warning: only a desktop login starts it; on a server, have systemd run: {shell_command(command)}"
            )

    def forget_password(self) -> None:
        """Delete the wallet's password from the keyring, and end the start at login, which needs it.

        Raises:
            HydraError: The client was not given the right password. The keyring may then hold the only copy.
        """
        from hydra_node.daemon import saved_password

        saved_password.forget(self._session.unlock().address)
        self.start_at_login(enabled=False)

    def pause(self, hours: float | None = None) -> None:
        """Have the trainers finish their step and free their memory, for some `hours` or until `resume`."""
        require_type("hours", hours, float | None)
        if hours is not None and not 0 < hours <= MAX_PAUSE_HOURS:
            raise InvalidOptionError(f"invalid pause of {hours} hours", expected=f"above 0, up to {MAX_PAUSE_HOURS}")
        pause.begin(self._home, pause.Pause(until=hours and time.time() + 3600 * hours))

    def resume(self) -> None:
        """End a pause. The limits still apply."""
        pause.end(self._home)

    def limits(self) -> Limits:
        """Return the saved limits, with a volunteer's defaults for the rest."""
        return LimitSource(self._home, defaults=Limits.for_volunteer()).read()

    def disk_limit(self) -> float:
        """Return the GB that the wallet's trainer may fill."""
        from hydra_node.runner.disk import trainer_quota

        return trainer_quota(Node(self._session).block_store()) / 1e9

    def set_limits(self, *, disk_limit: float | None = None, **changes: object) -> None:
        """Save limits, which running trainers adopt within seconds. If one is invalid, none is saved.

        Args:
            disk_limit: The quota of the wallet's node in GB. 0 restores the default, half of the free space.
            **changes: Attributes of `Limits`, such as `hours="22:00-07:30"`. None or "" restores the default.
        """
        if unknown := changes.keys() - set(limits.NAMES):
            raise InvalidOptionError(f"unknown limit {min(unknown)}", expected=f"one of {', '.join(limits.NAMES)}")
        if disk_limit is not None and not 0 <= disk_limit < math.inf:
            raise InvalidOptionError(f"invalid disk_limit {disk_limit}", expected="a number of GB, or 0")
        texts = {name: None if value in (None, "") else str(value) for name, value in changes.items()}
        for name, text in texts.items():
            if text:
                limits.parse(name, text)

        session = self._session
        if texts:
            config.update(texts, self._home)
        if "upload_limit" in texts:  # the client's own value would otherwise override the new one
            session.config = replace(session.config, upload_limit=self.limits().upload_limit)
        if disk_limit is not None:
            Node(session).block_store().set_quota(int(disk_limit * 1e9) or None)

    def status(self) -> VolunteerStatus:
        """Return what the trainers are doing, or why not. This needs neither a password nor the chain."""
        return VolunteerStatus(
            trainers=activity.read_all(self._home),
            paused=str(pause.current(self._home) or ""),
            starts_at_login=self._login_entry().exists(),
            log=folder_of(self._home) / LOG_FILE,
        )

    def earnings(self) -> list[Earning]:
        """Return what the keystore's wallets have earned by training, newest job first. This needs no password."""
        history = self._session.reader.history
        history.refresh()
        return earnings_of(history, self._session.wallet_names(), activity.read_all(self._home))

    def _login_entry(self) -> autostart.LoginEntry:
        # Each home has its own, so that trying out another network leaves the first one's in place.
        digest = hashlib.sha256(bytes(self._home.resolve())).hexdigest()
        return autostart.login_entry(f"hydra-volunteer-{digest[:8]}")
