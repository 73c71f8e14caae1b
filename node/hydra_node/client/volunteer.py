"""`Volunteer`, which controls the daemon: the background process that runs a wallet's node and can train in spare time.

Slow imports are inside the methods that need them, so that `pause` does not have to wait for the training libraries.
"""

import time
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.amounts import Amount
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.daemon import LOG_FILE, activity, background, pause, volunteer_folder
from hydra_node.daemon.activity import Activity, Earning, TrainerState, earnings_of
from hydra_node.daemon.enrollment import Enrollment, lasting_password_file
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy
from hydra_node.session import config
from hydra_node.session.config import LimitSource
from hydra_node.session.limits import Limits
from hydra_node.session.node import WalletNode
from hydra_node.session.registry import processes
from hydra_node.session.session import Session
from hydra_node.system import autostart
from hydra_node.system.options import options_of, require_type
from hydra_node.system.terminal import shell_command

MAX_PAUSE_HOURS = 24 * 365


@dataclass(frozen=True, kw_only=True)
class VolunteerStatus:
    """The state of a computer's background node and of its trainers, as `Volunteer.status` returns it.

    Attributes:
        pid: The process that runs the wallet's node, or None if the node is not running.
        address: The multiaddr at which the node serves peers.
        unlocked: Whether the node can sign, which revealing data and claiming rewards require.
        processes: The IDs of all processes that share the node.
        trainers: One report for each wallet that has trained here, however its trainer was started.
        cards: A line for each graphics card, with its speed, and why it is not used if it is not.
        paused: The reason for a pause that `resume` would end, or an empty string.
        starts_at_login: Whether the system starts the background process at each login.
        log: The background process's log file.
    """

    pid: int | None
    address: str | None
    unlocked: bool
    processes: list[int]
    trainers: list[Activity]
    cards: list[str]
    paused: str
    starts_at_login: bool
    log: Path


class Volunteer:
    """Controls the daemon, a background process that runs a wallet's node and can train in the computer's spare time.

    Get it from `Client.volunteer`. Each wallet can have a daemon, but of those that share Hydra's home folder, only one
    trains or starts at login. The limits, the pause and the status also cover the other trainers in that folder.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._home = session.config.home

    def start(
        self,
        link: str = "",
        *,
        train: bool = True,
        rpc: str = "",
        name: str = "",
        stake: Amount = "",
        min_pay: Amount = "",
    ) -> int:
        """Join a network, and take job after job in the background. It is safe to interrupt and to repeat.

        On a public chain, this first creates the wallet, waits for funds and asks before it stakes. The event
        `AwaitingFunds` says what to send where. The trainer never adds to the stake, so no more can be lost than was
        agreed to here. If `start_at_login` is on, it passes to this wallet, whose password is saved in the same way.

        Args:
            link: A host's invitation, or what `Client.invite` returned. Default: the client's network.
            train: If false, stake nothing, end the daemon's training, and only run the node. It serves content, relays
                for peers and, given a wallet and a network, performs the `duties`.
            rpc: Your own RPC URL, which a network on a public chain needs.
            name: What a host calls you. Default: your user name on this computer.
            stake: The total to reach, for all jobs. By default, a wallet with less than the usual stake, which is 100
                tokens on most networks, stakes what it has, up to ten times that. On a hosted network, it stakes half.
            min_pay: Skip jobs that pay less per hour. Default: as before, or else 0.1 tokens, or any if hosted.

        Returns:
            The ID of the daemon's process, which outlives this one.
        """
        from hydra_node.daemon import onboarding

        require_type("train", train, bool)
        if not train:
            if link or rpc or name or stake != "" or min_pay != "":
                raise InvalidOptionError("link, rpc, name, stake and min_pay need train=True", remedy="leave them out")
            return onboarding.start_serving(self._session)
        at_login = background.login_entry(self._home).exists()
        return onboarding.start_training(
            self._session, link, rpc=rpc, name=name, stake=stake, min_pay=min_pay, at_login=at_login
        )

    def stop(self) -> bool:
        """Stop the daemon, its start at login and all work that shares its node, and return whether any was running.

        The stake stays in place, and a validator or gateway keeps running.
        If the configuration names a wallet, the daemons of other wallets continue.
        """
        session = self._session
        session.report(Busy("stopping; a trainer first hands its last steps over to the validators"))
        enrollment = Enrollment.load(self._home)
        enrolled = enrollment.wallet if enrollment else session.wallet_name
        names_a_node = bool(session.config.wallet or session.config.data_dir)
        stopped = set()
        if enrolled == session.wallet_name or not names_a_node:
            self.start_at_login(enabled=False)
            # Before the node's other processes, since a second request would interrupt the trainer's handover.
            if background.stop(volunteer_folder(self._home)):
                stopped.add(enrolled)
        elif self._is_enrollment_in_use():
            session.note(f"{enrolled} still volunteers; to end that: hydra-node volunteer stop --wallet {enrolled}")
        folder = WalletNode(session).folder
        if background.stop(folder, lambda each: not each.is_protected):
            stopped.add(session.wallet_name)
        unattended = set(stopped)
        if spared := [each.pid for each in processes(folder).values() if each.is_protected]:
            session.note(f"the validator or gateway keeps running as process {spared[0]}; stop it where you started it")
            unattended.discard(session.wallet_name)
        if session.host_key is None:
            for wallet in sorted(unattended):
                background.warn_unattended(session, wallet)
        return bool(stopped)

    def start_at_login(self, *, enabled: bool = True) -> None:
        """Have the operating system start the daemon at each login, or stop doing so if `enabled` is false.

        The daemon then trains only if the last `start` did. On a public chain, this saves the wallet's password in the
        system's keyring, unless there is a password file.

        Raises:
            HydraError: Another wallet volunteers, or there is neither a keyring nor a password file.
        """
        entry = background.login_entry(self._home)
        if not enabled:
            entry.remove()
            return
        from hydra_node.daemon import onboarding, saved_password

        session = self._session
        enrollment = Enrollment.load(self._home)
        is_own = enrollment is not None and enrollment.address == session.address
        if enrollment and not is_own and self._is_enrollment_in_use():
            remedy = f"first run: hydra-node volunteer stop --wallet {enrollment.wallet}"
            raise HydraError(f"the wallet {enrollment.wallet} already volunteers on this computer", remedy=remedy)
        if not (enrollment and is_own and enrollment.trains):
            min_pay_wei = enrollment.min_pay_wei if enrollment else None
            Enrollment.of(session, trains=False, min_pay_wei=min_pay_wei).save(self._home)
        if not lasting_password_file(session.config) and (password := onboarding.verified_password(session)):
            saved_password.save(session.wallet_file.address, password)
        command = background.command(self._home)
        entry.install(command)
        session.note(f"the daemon will start at login, through {entry}; to undo that: hydra-node volunteer stop")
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

        session = self._session
        saved_password.forget(session.wallets.load(session.wallet_file.name, session.password()).address)
        self.start_at_login(enabled=False)

    def pause(self, hours: float | None = None) -> None:
        """Have the trainers stop computing and free their memory, for some `hours` or until `resume`."""
        require_type("hours", hours, float | None)
        if hours is not None and not 0 < hours <= MAX_PAUSE_HOURS:
            raise InvalidOptionError(f"invalid pause of {hours} hours", expected=f"above 0, up to {MAX_PAUSE_HOURS}")
        pause.begin(self._home, pause.Pause(until=hours and time.time() + 3600 * hours))

    def resume(self) -> None:
        """End a pause, so that the trainers compute again. The saved limits, such as on the hours, still apply."""
        pause.end(self._home)

    def limits(self) -> Limits:
        """Return the saved limits on when and how much this computer trains, with defaults for those not saved."""
        return LimitSource(self._home, defaults=Limits.for_volunteer()).read()

    def set_limits(self, **changes: object) -> None:
        """Change the limits on when and how much this computer trains. Running trainers adopt them within seconds.

        If one limit is invalid, none is saved.

        Args:
            **changes: Attributes of `Limits`, such as `hours="22:00-07:30"`. None or "" restores the default.
        """
        names = options_of(Limits)
        if unknown := changes.keys() - names:
            raise InvalidOptionError(f"unknown limit {min(unknown)}", expected=f"one of {', '.join(names)}")
        texts = {name: None if value in (None, "") else str(value) for name, value in changes.items()}
        for name, text in texts.items():
            if text:
                config.parse_setting(name, text)

        if texts:
            config.update(texts, self._home)

    def status(self) -> VolunteerStatus:
        """Return what the node and the trainers are doing. This needs neither a password nor the chain."""
        folder = WalletNode(self._session).folder
        live = processes(folder).values()
        serving = next((each for each in live if each.address), None)
        trainers = activity.read_all(self._home)
        return VolunteerStatus(
            pid=serving.pid if serving else None,
            address=serving.address if serving else None,
            unlocked=serving is not None and serving.unlocked,
            processes=sorted({each.pid for each in live}),
            trainers=trainers,
            cards=self._describe_cards(trainers),
            paused=str(pause.current(self._home) or ""),
            starts_at_login=background.login_entry(self._home).exists(),
            log=folder / LOG_FILE,
        )

    def _describe_cards(self, trainers: list[Activity]) -> list[str]:
        from hydra_node.machine import graphics_cards

        running = [each for each in trainers if each.state is not TrainerState.STOPPED]
        if running or not graphics_cards.nvidia_models():
            return list(dict.fromkeys(line for each in running for line in each.cards))
        try:
            return [graphics_cards.untested_line(self.limits().device)]
        except config.InvalidConfigError as error:  # the rest of the status does not depend on the limits
            return [f"{graphics_cards.nvidia_models()}: {error}"]

    def outage(self) -> str:
        """Return why the network's chain does not answer, or an empty string if it does or there is no network."""
        from hydra_node.chain.contracts.client import CONNECT_TIMEOUT

        session = self._session
        if not session.has_network:
            return ""
        try:
            Rpc(session.endpoint(), retry_timeout=CONNECT_TIMEOUT).request("eth_blockNumber")
        except RpcUnavailableError as error:
            return error.what
        return ""

    def duties(self) -> list[str]:
        """List the unfinished roles for which the wallet's node must keep running, such as "contributor of job 3".

        This needs no password.
        """
        session = self._session
        session.reader.history.refresh()
        from hydra_node.daemon.duty_list import DutyList  # only now, since without a network it is not needed

        pending = DutyList(WalletNode(session).folder, session.reader, session.address).pending()
        return [f"{duty.role} of job {duty.job}" for duty in pending]

    def earnings(self) -> list[Earning]:
        """Return what the keystore's wallets have earned by training, newest job first. This needs no password."""
        history = self._session.reader.history
        history.refresh()
        return earnings_of(history, self._session.wallet_names(), activity.read_all(self._home))

    def _is_enrollment_in_use(self) -> bool:
        return background.enrolled_pid(self._home) is not None or background.login_entry(self._home).exists()
