"""`hydra-node leave`: the reverse of `onboarding`. Each run does what has become possible since the last.

Stopping everything at once would cost money. Data that is not revealed and served loses its bond, and a validator that
misses a vote loses its fee. So new work stops at once, and each process only when its last job has ended.
"""

from msgspec.structs import replace

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.bindings.events import Accepted
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import retained_until
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.chain.rpc.greeting import NotAMemberError
from hydra_node.chain.tx.outbox import TxState
from hydra_node.daemon import background, volunteer_folder
from hydra_node.daemon.enrollment import Enrollment
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Departure, Locked
from hydra_node.funds import locked
from hydra_node.funds.locked import JobRole
from hydra_node.session.node import WalletNode, network_and_account
from hydra_node.session.registry import Rank, processes, request_retirement
from hydra_node.session.session import Session
from hydra_node.system import extras

_STOPPING = Busy("stopping; a trainer first hands its last steps over to the validators")


def leave(session: Session) -> Departure:
    """Leave a network: stop taking work, claim the wallet's pay, unbond its stake, and report what is still locked.

    Processes that open jobs still need keep running, so the user repeats this until nothing is locked.
    """
    _require_no_gateway(session)
    session.unlock()  # with a wrong password, nothing could take over the duties of what is stopped below
    client = _connect(session)
    _require_one_network(session, client)
    session.confirm(f"Take no more work with {client.address}, and unbond all of its stake?")

    session.report(_STOPPING)
    request_retirement(WalletNode(session).folder)
    if client.deployment.is_older and _needs_node(client):
        # This release could start no node in place of one that it stopped.
        session.note("warning: your open jobs or data need a node of the network's own release, so keep one running")
    else:
        _stop_all_but_duties(session, client)

    remaining = locked.recover_funds(session)
    # The last job may have ended only just now, and nobody who is told that it has left repeats the command.
    if not _needs_node(client):
        _stop_all_but_duties(session, client)
    _stop_idle_validator(session, client)
    departure = _summarize(session, client, remaining)
    session.report(departure)
    return departure


def _require_no_gateway(session: Session) -> None:
    for each in processes(WalletNode(session).folder).values():
        if each.is_protected and not each.validates:
            raise HydraError(
                f"process {each.pid} is a gateway, and this wallet holds its visitors' pay",
                remedy="let them withdraw, stop the gateway where you started it, and repeat this command",
            )


def _connect(session: Session) -> ChainClient:
    """Return the wallet's connection. If a hosted network does not answer, stop everything, and raise HydraError."""
    try:
        client = session.signer
        client.history.refresh()
    except HydraError as error:
        if session.host_key is None:
            # The chain itself goes on, and its deadlines with it. Only the chain can tell what is safe to stop.
            remedy = f"{error.remedy or 'try again later'}; to stop without the chain: hydra-node volunteer stop"
            raise HydraError(f"nothing was stopped: {error.what}", expected=error.expected, remedy=remedy) from error
        session.confirm(
            f"The network's host is down, or has removed you ({error.what}). Stop everything anyway?"
            " If it returns, data that you have not revealed loses its bond, and a validator misses its votes."
        )
        session.report(_STOPPING)
        if _is_enrolled(session, None):
            _stop_volunteer(session)
            background.login_entry(session.config.home).remove()
        background.stop(WalletNode(session).folder)
        remedy = "repeat this command when the host is back. If it is gone for good"
        if isinstance(error, NotAMemberError):
            remedy = "your credits stay with this wallet, should the host invite you again. Otherwise"
        raise HydraError(
            f"everything has stopped, but nothing was claimed or unbonded: {error.what}",
            remedy=f"{remedy}:\n{_how_to_uninstall(session)}",
        ) from error
    return client


def _require_one_network(session: Session, client: ChainClient) -> None:
    """Refuse to stop a process whose duties are on another network, of which `client` knows nothing."""
    node = WalletNode(session)
    for each in processes(node.folder).values():
        if not each.serves.items() <= network_and_account(client).items():
            raise HydraError(
                f"process {each.pid} uses {node.folder} for another network or wallet",
                remedy=f"see: {node.status_command}",
            )


def _is_enrolled(session: Session, client: ChainClient | None) -> bool:
    """Return whether the home's volunteer and its start at login are this wallet's, on this network."""
    enrollment = Enrollment.load(session.config.home)
    if enrollment is None or enrollment.address != session.address:
        return False
    # Without a client, the network is hosted, and the address is valid nowhere else.
    return client is None or enrollment.escrow == client.escrow.address


def _stop_all_but_duties(session: Session, client: ChainClient) -> None:
    """Stop the trainer, and also the node and its start at login unless a job needs them. A validator is spared."""
    folder = WalletNode(session).folder
    is_enrolled = _is_enrolled(session, client)
    with background.warn_if_daemon_lost(session):
        if is_enrolled:
            _stop_volunteer(session)
        background.stop(folder, lambda each: each.rank is Rank.EXCLUSIVE and not each.is_protected)
        if not _needs_node(client):
            background.stop(folder, lambda each: not each.is_protected)
        # Asked again, since a command may have committed data just before it stopped.
        if _needs_node(client):
            background.ensure_running(session)
            session.note("a background node still serves your jobs and data; keep this computer on until they end")
        elif is_enrolled:
            background.login_entry(session.config.home).remove()


def _stop_volunteer(session: Session) -> None:
    home = session.config.home
    if enrollment := Enrollment.load(home):
        replace(enrollment, trains=False).save(home)  # first, so that not even a login after a crash trains
    background.stop(volunteer_folder(home))


def _needs_node(client: ChainClient) -> bool:
    """Return whether the wallet has inputs to reveal or serve, or a pending transaction that may add some."""
    assert client.sender is not None
    client.sender.tracker.refresh_all()  # first, or a commitment could be mined between the two questions
    if any(entry.state is TxState.SENT for entry in client.sender.outbox.unsettled()):
        return True
    return any(part in (JobRole.SPONSOR, JobRole.CONTRIBUTOR) for _, part in locked.roles_in_running_jobs(client))


def _stop_idle_validator(session: Session, client: ChainClient) -> None:
    """Stop the validator unless it has a vote to cast. This comes last, because it may alone have a list of rewards."""
    folder = WalletNode(session).folder
    if any(part is JobRole.VALIDATOR for _, part in locked.roles_in_running_jobs(client)):
        if any(each.validates for each in processes(folder).values()):
            session.note("the validator declines new jobs, and keeps running to vote in those that it has")
        else:
            session.note("warning: no validator runs here, so you earn no fee for the votes of your open jobs")
        return
    background.stop(folder, lambda each: each.validates)

    jobs = {each.job_id for each in client.history.find(Accepted, validator=client.address)}
    promised = max((retained_until(client.history, job) or 0 for job in jobs), default=0)
    if promised > chain_time(client.rpc):
        session.note(
            f"others count on this validator to serve its jobs' results until {format_timestamp(promised)}; "
            f"to do only that, run: {client.command('volunteer start --no-train')}"
        )


def _summarize(session: Session, client: ChainClient, remaining: list[Locked]) -> Departure:
    tokens = client.token.balance_of(client.address)
    funds = client.currency.format(tokens)
    if session.host_key is None:
        funds += f" and {format_coin(client.rpc.balance_of(client.address))}"
    if remaining:
        lines = [f"the wallet has {funds}. Still locked:", *(f"  {each.message}" for each in remaining)]
        dates = [each.until_at for each in remaining if each.until_at]
        when = f"from {format_timestamp(min(dates))}, or when a job has ended" if dates else "in a few minutes"
        lines.append(f"delete nothing yet, and repeat this {when}: {client.command('leave')}")
    else:
        lines = [f"you have left, and nothing is locked: the wallet has {funds}", _how_to_uninstall(session)]
    return Departure("\n".join(lines), locked=remaining, tokens_wei=tokens)


def _how_to_uninstall(session: Session) -> str:
    folder = WalletNode(session).folder
    if session.key_file:
        keep = f"keep {session.key_file} if you may return: it holds your name and your credits"
    else:
        keep = f"keep {session.wallet_file.path} and its password: it holds your funds, and nobody can restore it"
    lines = [
        keep,
        f"you can delete {folder}, once you have exported the models and datasets that you want; it has their keys",
        f"if no other wallet or network uses it, you can delete the rest of {session.config.home}, except that file",
        f"to uninstall, run: {extras.uninstall_command()}",
    ]
    if (hosted := session.config.home / "host").exists():
        lines.append(f"warning: {hosted} is the network that you host, which goes on; see: hydra-node host --help")
    if (folder / "ledgers").exists():
        lines.append(f"warning: {folder / 'ledgers'} records what this wallet owes the visitors of its gateway")
    return "\n".join(lines)
