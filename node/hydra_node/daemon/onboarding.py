"""`volunteer start`: from a join link to a running daemon. Each stage skips what an earlier run has done."""

import contextlib
import time
from collections.abc import Iterator

from msgspec.structs import replace

from hydra_node.chain.amounts import Amount
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.tx.transactions import funding_remedy
from hydra_node.chain.wallet.password import Password
from hydra_node.daemon import LOG_FILE, activity, background, pause, saved_password, volunteer_folder
from hydra_node.daemon.background import Mode
from hydra_node.daemon.enrollment import Enrollment, lasting_password_file
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import AwaitingFunds, Busy, Notice, TokensMoved, Topic
from hydra_node.funds.account import positive_amount
from hydra_node.networks import joining
from hydra_node.networks.membership import describe_wait
from hydra_node.protocol.jobs.registration import stake_up_to
from hydra_node.protocol.terms import usual_stake
from hydra_node.session.config import LimitSource
from hydra_node.session.node import CANNOT_SIGN, WalletNode, network_and_account
from hydra_node.session.registry import Rank, find_daemon, processes
from hydra_node.session.session import Session
from hydra_node.system.sandbox import confinement

USUAL_STAKES = 10
"""How many times the stake that a job usually requires a new volunteer stakes by default, if it has the tokens.

The usual stake would be too little: some jobs require several times as much, and a finished job still locks its part of
the stake while the next job begins.
"""
FUNDS_POLL_SECONDS = 3.0


def start_training(
    session: Session, link: str, *, rpc: str, name: str, stake: Amount, min_pay: Amount, at_login: bool
) -> int:
    """Make this computer a volunteer that trains in the background, and return the ID of the daemon's process.

    This joins the network of `link`, creates a wallet if one is needed, waits for funds, stakes, and starts the daemon.
    `Volunteer.start` describes the arguments. `at_login` says that the daemon is set to start at login, for which the
    wallet's password must be saved.
    """
    home = session.config.home
    LimitSource(home).read()  # an invalid limit is reported here, and not in a log
    confinement.warn_if_unconfined(session.note)
    former_rpc = session.config.rpc
    if link:
        joining.configure_network(session, link, rpc, replace=False, name=name)
    elif name:
        raise InvalidOptionError("--name needs a link", remedy="remove it")
    elif rpc:
        raise InvalidOptionError("--rpc needs a link", remedy="run: hydra-node config set rpc URL")
    least_pay = _least_pay(session, min_pay)
    if session.needs_password:
        _ensure_wallet(session)

    pid = background.enrolled_pid(home)
    _require_no_other_trainer(session, pid)
    _require_same_duties(WalletNode(session), network_and_account(session.reader) | {"account": session.address})
    staked = _stake(session, stake)

    earlier = Enrollment.load(home)
    enrollment = Enrollment.of(session, trains=True, min_pay_wei=least_pay)
    if pid is None or enrollment != earlier or session.config.rpc != former_rpc:
        password = verified_password(session)
        if password and at_login and not lasting_password_file(session.config):
            _save_for_login(session, password)
        is_replaced = earlier and (earlier.address, earlier.escrow) != (session.address, enrollment.escrow)
        if earlier and earlier.keyring_entry and is_replaced and (pid or at_login):  # it was not on a hosted network
            background.warn_unattended(session, earlier.wallet)
        session.report(Busy("starting the trainer"))
        with background.warn_if_daemon_lost(session):
            background.stop(volunteer_folder(home))
            background.stop(WalletNode(session).folder, lambda each: each.rank is Rank.SERVICE)
            enrollment.save(home)
            pid = _start_daemon(session, password)

    text = "this computer now takes jobs in the background; see: hydra-node volunteer status"
    if session.host_key is not None and describe_wait(session):
        text = "this computer takes jobs once the organizer has confirmed it; see: hydra-node volunteer status"
    if paused := pause.current(home):
        text = f"the trainer runs, but {paused}; to continue: hydra-node volunteer resume"
    session.report(Notice(text, Topic.VOLUNTEER_STARTED, details={"pid": pid, "stake_wei": staked}))
    return pid


def enroll_on_new_chain(session: Session, earlier: Enrollment) -> Enrollment:
    """Let a volunteer go on after its host has replaced the chain, and return the enrollment that is saved for that.

    The stake stayed on the former chain, so a trainer stakes the default again. Credits are not money.
    """
    if earlier.trains:
        _stake(session, "")
    enrollment = replace(earlier, escrow=session.reader.escrow.address)
    enrollment.save(session.config.home)
    return enrollment


def start_serving(session: Session) -> int:
    """Start a background daemon that runs the wallet's node but does not train, and return its process ID.

    It replaces the wallet's earlier daemon, also one that trains.
    """
    home = session.config.home
    node = WalletNode(session)
    # A wrong password or endpoint must fail before the running daemon is stopped.
    if background.acts_for_wallet(session):
        session.given_password = verified_password(session)
    client = session.connect(signing=background.acts_for_wallet(session)) if session.has_network else None
    _require_same_duties(node, network_and_account(client))

    with background.warn_if_daemon_lost(session):
        earlier = Enrollment.load(home)
        if earlier and earlier.wallet == session.wallet_name:
            replace(earlier, trains=False).save(home)  # first, so that not even a login after a crash trains
            if background.stop(volunteer_folder(home)) and earlier.trains:
                session.note("this computer no longer trains")
        background.stop(node.folder, lambda each: each.rank is Rank.SERVICE)
        record = background.ensure_running(session, Mode.SERVE)
    caveat = "" if record.unlocked else f"; {CANNOT_SIGN}"
    text = f"the node runs as process {record.pid}, and does not train{caveat}; see: {node.status_command}"
    session.report(Notice(text, Topic.VOLUNTEER_STARTED, details={"pid": record.pid, "stake_wei": 0}))
    return record.pid


@contextlib.contextmanager
def restart_if_host_moves(session: Session) -> Iterator[None]:
    """Restart the wallet's daemon after the block, if that has saved new addresses of a hosted network's host.

    The daemon would otherwise keep waiting at the old addresses.
    """
    before = hosted_url.access_in(session.config.rpc)
    yield
    after = hosted_url.access_in(session.config.rpc)
    if not before or not after or before.secret != after.secret or set(before.addresses) == set(after.addresses):
        return
    home = session.config.home
    folder = WalletNode(session).folder
    enrollment = Enrollment.load(home) if background.enrolled_pid(home) else None
    is_enrolled = enrollment is not None and enrollment.wallet == session.wallet_name
    running = find_daemon(folder)
    if not is_enrolled and not (running and running.rank is Rank.SERVICE):
        return

    session.report(Busy("restarting the background node with the host's new address"))
    with background.warn_if_daemon_lost(session):
        if is_enrolled:
            background.stop(volunteer_folder(home))
            child = background.spawn(session, Mode.ENROLLED, None)
            child.wait_until_ready(lambda: background.enrolled_pid(home), background.START_SECONDS)
        elif running:
            background.stop(folder, lambda each: each.rank is Rank.SERVICE)
            background.ensure_running(session, Mode.ON_DEMAND if running.until_idle else Mode.SERVE)


def verified_password(session: Session) -> Password | None:
    """Return the wallet's password after checking that it unlocks the wallet, or None if the key needs no password.

    The user is not asked if the system's keyring has it.

    Raises:
        HydraError: The wallet or the key cannot be used.
    """
    if saved := _password_from_keyring(session):
        return saved
    session.unlock()
    return session.password() if session.needs_password else None


def _password_from_keyring(session: Session) -> Password | None:
    """Return the saved password if it unlocks the wallet, unless the user has provided one."""
    is_provided = session.given_password is not None or session.config.password_file is not None
    if session.needs_password and session.has_wallet and not is_provided:
        with contextlib.suppress(HydraError):  # there is none, or it is out of date
            saved = saved_password.load(session.wallet_file.address)
            session.wallets.load(session.wallet_name, saved)
            return saved
    return None


def _save_for_login(session: Session, password: Password) -> None:
    """Keep the start at login working, since it may have been set up with another wallet or a password file."""
    try:
        saved_password.save(session.wallet_file.address, password)
    except HydraError as error:  # as over SSH, from where the trainer must still start
        session.note(f"warning: the trainer may not start at the next login: {error}")
    else:
        session.note("the wallet's password is in the system's keyring, for the start at login")


def _ensure_wallet(session: Session) -> None:
    if not session.has_wallet:
        session.wallets.new(session.wallet_name, session.password(is_new=True))
    path = session.wallet_file.path
    session.note(f"your wallet is {path}; back it up with its password, since nobody can restore either")


def _least_pay(session: Session, min_pay: Amount) -> int | None:
    currency = session.reader.currency
    if min_pay != "":
        return positive_amount(min_pay, currency)
    earlier = Enrollment.load(session.config.home)
    return earlier.min_pay_wei if earlier else None


def _stake(session: Session, wanted: Amount) -> int:
    """Wait for funds, stake what is missing, and return the total stake in wei. Only real tokens need consent."""
    client = session.reader
    usual = usual_stake(client)
    needed = usual if wanted == "" else positive_amount(wanted, client.currency)
    if needed < client.training.min_trainer_stake():
        expected = f"about {client.currency.format(usual, 'up')}"
        raise InvalidOptionError("no job accepts so small a stake", expected=expected, remedy="raise --stake")
    if wanted == "" and _has_outside_token(session) and client.stakes.stake_of(Role.TRAINER, session.address) < needed:
        # The default follows from the deployment's parameters, so a link's author would choose how much is at risk.
        raise InvalidOptionError(
            f"there is no default stake in {client.currency.symbol}, which also exists outside this network",
            remedy="pass --stake with what you would entrust to its validators; "
            f"jobs here usually ask for {client.currency.format(usual, 'up')}",
        )
    _wait_for_funds(session, needed)
    account = client.stakes.account_of(Role.TRAINER, session.address)
    if account.active >= needed:
        return account.active

    total = _default_stake(session, usual) if wanted == "" else needed
    if session.host_key is None:
        session.confirm(
            f"Stake {client.currency.format(total - account.active, 'exact')} from {session.address}?"
            " A machine that computes wrong results loses stake; one that pauses or is switched off does not."
        )
    signer = session.signer  # this may ask for the password, so it precedes the spinner
    session.report(Busy("waiting for the chain"))
    added = stake_up_to(signer, total - account.allocated)
    session.report(TokensMoved(client.about_money(f"staked {client.currency.format(added)}"), Topic.STAKED, added))
    return total


def _default_stake(session: Session, usual: int) -> int:
    """Return the wei to stake. Credits are only for this, and for jobs, so half of them can back even a costly job."""
    holdings = _holdings(session)
    for_a_few_jobs = min(USUAL_STAKES * usual, holdings)
    return for_a_few_jobs if session.host_key is None else max(for_a_few_jobs, holdings // 2)


def _has_outside_token(session: Session) -> bool:
    """Return whether the network pays in an existing token, which the wallet may hold for other purposes."""
    origin = session.reader.deployment.origin
    return session.host_key is None and origin is not None and bool(origin.parameters.get("token"))


def _holdings(session: Session) -> int:
    """Return the wei that the wallet could have at stake, including what it already has."""
    client = session.reader
    return client.token.balance_of(session.address) + client.stakes.stake_of(Role.TRAINER, session.address)


def _wait_for_funds(session: Session, stake: int) -> None:
    """Return once the wallet has `stake` wei and some gas. Whenever what it lacks changes, say how to get that."""
    reported = None
    while shortage := _shortage(session, stake):
        if shortage != reported:
            session.report(shortage)
            session.report(Busy("waiting for the funds; you can also press Ctrl-C, and rerun this command later"))
            reported = shortage
        time.sleep(FUNDS_POLL_SECONDS)


def _shortage(session: Session, stake: int) -> AwaitingFunds | None:
    client, address = session.reader, session.address
    missing = max(0, stake - _holdings(session))
    needs_gas = not client.rpc.balance_of(address)
    lacking = []
    if missing:
        lacking.append(f"{client.currency.format(missing, 'up')} to stake")
    if needs_gas:
        lacking.append("some ether for gas")
    if not lacking:
        return None
    remedy = funding_remedy(client.deployment.chain_id, address, " and ".join(lacking))
    return AwaitingFunds(f"the wallet needs funds: {remedy}", address, missing, needs_gas)


def _require_no_other_trainer(session: Session, volunteer: int | None) -> None:
    for each in processes(WalletNode(session).folder).values():
        if each.rank is Rank.EXCLUSIVE and each.pid != volunteer:
            remedy = "choose another --wallet, or stop that process"
            raise HydraError(f"process {each.pid} already works with this wallet", remedy=remedy)


def _require_same_duties(node: WalletNode, serves: dict[str, str]) -> None:
    """Refuse to replace a daemon by one that `serves` another network or account, and so would drop its duties."""
    running = find_daemon(node.folder)
    if running and not running.serves.items() <= serves.items():
        raise HydraError(
            f"process {running.pid} uses {node.folder} for another network or wallet",
            remedy=f"choose another --data-dir, or stop it with `volunteer stop`; see: {node.status_command}",
        )


def _start_daemon(session: Session, password: Password | None) -> int:
    """Start the enrolled daemon, and return its process ID once its trainer has reported. Raises ProcessFailedError."""
    home = session.config.home
    child = background.spawn(session, Mode.ENROLLED, password)

    def first_report() -> activity.Activity | None:
        return next((each for each in activity.read_all(home) if each.pid == child.identity.pid), None)

    report = child.wait_until_ready(first_report, background.START_SECONDS)
    if report.limits is None:  # it has failed before it began to apply them
        child.stop()
        raise HydraError(
            f"the trainer did not start: {report.detail}", remedy=f"see {WalletNode(session).folder / LOG_FILE}"
        )
    return report.pid
