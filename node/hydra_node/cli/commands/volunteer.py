"""`hydra-node volunteer`: run a node in the background, and earn with a computer's spare time."""

from datetime import datetime
from typing import Annotated

import msgspec
import typer

from hydra_node.cli.console.options import NameOption, read_link, reject_conflicts, take_link_rpc
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.daemon import background
from hydra_node.daemon.activity import TrainerState
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.session.node import CANNOT_SIGN

SHOWN_MESSAGES = 3


def start(
    context: typer.Context,
    link: Annotated[str, typer.Argument(help="A network's link, or - to paste it. Default: the current one.")] = "",
    name: NameOption = "",
    stake: Annotated[str, typer.Option(help="Total stake. Default, for HYDRA only: what a few jobs need.")] = "",
    min_pay: Annotated[
        str, typer.Option(help="Skip jobs that pay less per hour. Default: 0.1 tokens; hosted: any.")
    ] = "",
    at_login: Annotated[
        bool | None, typer.Option("--at-login/--not-at-login", help="Start at each login. Default: only if you agree.")
    ] = None,
    no_train: Annotated[bool, typer.Option("--no-train", help="Only run the node: neither stake nor train.")] = False,
    foreground: Annotated[bool, typer.Option("--foreground", help="With --no-train: run in this terminal.")] = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Join a network and start earning in the background.

    The trainer takes job after job, and gives way whenever you need the computer. It is safe to interrupt this command,
    and to run it again. A link to a public chain needs your own --rpc. There, the command also creates a wallet, says
    how to fund it and waits, and asks before it stakes.

    With --no-train, the node only serves content, relays for peers, reveals the wallet's data, claims its rewards and
    fetches its results. Without a wallet or a network, it is a relay and bootstrap peer.

    Example: hydra-node volunteer start LINK
    """
    if no_train:
        reject_conflicts(context, "--no-train", "link", "name", "stake", "min_pay")
    if foreground:
        if not no_train:
            remedy = "to train in this terminal, run: hydra-node stake-and-train --follow"
            raise InvalidOptionError("--foreground needs --no-train", remedy=remedy)
        reject_conflicts(context, "--foreground", "at_login")
        background.serve(client.session).wait()
        return

    own_rpc = take_link_rpc(context, client) if link else ""
    volunteer = client.volunteer
    if at_login is False:
        volunteer.start_at_login(enabled=False)  # first, or `start` would save the password for it
    volunteer.start(read_link(link), train=not no_train, rpc=own_rpc, name=name, stake=stake, min_pay=min_pay)
    if at_login is None:
        if no_train or volunteer.status().starts_at_login:
            return
        question = "Start at each login too, with the wallet's password in the system's keyring?"
        at_login = client.session.needs_password and output.offer(question)
    try:
        volunteer.start_at_login(enabled=at_login)
    except HydraError as error:
        what = f"the daemon is running, but will not start at login: {error.what}"
        raise HydraError(what, expected=error.expected, remedy=error.remedy) from None
    if not at_login:
        output.note("it will not start at login; to change that: hydra-node volunteer start --at-login")


def status(client: Client, output: Output) -> None:
    """Show what this computer is doing or why not, its GPUs, its unfinished duties, and what it has earned.

    Example: hydra-node volunteer status
    """
    found = client.volunteer.status()
    outage = client.volunteer.outage()
    lines = [f"no connection to the network: {outage}"] if outage else []
    lines.append(f"node: process {found.pid} serves at {found.address}" if found.pid else "node: not running")
    if found.pid and not found.unlocked:
        lines.append(CANNOT_SIGN)
    duties = None
    try:
        if not outage:
            duties = client.volunteer.duties()
            lines.append(f"duties: {', '.join(duties) or 'none'}")
    except HydraError as error:
        lines.append(f"duties: unknown, because {error.what}")
    used_bytes = client.storage.used_bytes()
    lines.append(f"disk: {used_bytes / 1e9:.3f} GB used")
    lines += [f"GPU: {card}" for card in found.cards]
    for trainer in found.trainers:
        is_cut_off = outage and trainer.state is TrainerState.WAITING
        detail = "it goes on by itself when the network is back" if is_cut_off else trainer.detail
        whose = "" if trainer.wallet == client.session.wallet_name else f" (wallet {trainer.wallet})"
        lines.append(f"{trainer.state}: {detail}{whose}")
        for at, message in trainer.messages[-SHOWN_MESSAGES:]:
            lines.append(f"  {datetime.fromtimestamp(at):%d %b %H:%M}  {message}")
    if all(each.state is TrainerState.STOPPED for each in found.trainers):
        lines.append("to start earning: hydra-node volunteer start")
    if found.paused:
        lines.append("to end the pause: hydra-node volunteer resume")
    lines.append(f"starts at login: {'yes' if found.starts_at_login else 'no'}")
    if found.log.exists():
        lines.append(f"log: {found.log}")
    fields = msgspec.to_builtins(found, enc_hook=str)
    output.event("volunteer", "\n".join(lines), outage=outage, duties=duties, used_bytes=used_bytes, **fields)
    if found.trainers and not outage:
        earnings = client.volunteer.earnings()
        totals = {
            "jobs": len(earnings),
            "paid_wei": sum(each.paid_wei for each in earnings),
            "pending_wei": sum(each.pending_wei for each in earnings),
        }
        output.details("earnings", totals, client.session.reader.currency)


def pause(
    hours: Annotated[float | None, typer.Option(help="Resume after this many hours. Default: when told to.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Pause this computer's trainers, even across restarts.

    They stop computing within seconds and free their memory. A pause costs nothing.

    Example: hydra-node volunteer pause --hours 2
    """
    client.volunteer.pause(hours)
    output.event("paused", "training pauses within seconds; to continue: hydra-node volunteer resume")


def resume(client: Client, output: Output) -> None:
    """End a pause.

    Example: hydra-node volunteer resume
    """
    client.volunteer.resume()
    output.event("resumed", "the pause has ended; see: hydra-node volunteer status")


def stop(
    forget_password: Annotated[
        bool, typer.Option("--forget-password", help="Also delete it from the keyring, once you have entered it.")
    ] = False,
    *,
    client: Client,
    output: Output,
) -> None:
    """Stop the node and every command that shares it, and no longer start at login.

    A validator or gateway keeps running.

    Example: hydra-node volunteer stop
    """
    volunteer = client.volunteer
    was_running = volunteer.stop()
    text = "the daemon is stopped, and will not start at login"
    if client.session.host_key is None:
        text += "; to get your pay and stake back: hydra-node leave"
    output.event("volunteer_stopped", text, was_running=was_running)
    if forget_password:
        volunteer.forget_password()
        output.note("the keyring no longer holds the wallet's password")
