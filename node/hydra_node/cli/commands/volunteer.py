"""`hydra-node volunteer`: earn with a computer's spare time."""

from datetime import datetime
from typing import Annotated

import msgspec
import typer

from hydra_node.cli.console.client_options import ChainOptions, StoreOptions, UnlockOptions, open_client
from hydra_node.cli.console.limit_options import LimitOptions
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.daemon.activity import State
from hydra_node.errors import HydraError

SHOWN_MESSAGES = 3


def start(
    link: Annotated[str, typer.Argument(help="A link from `hydra-node invite`. Default: the current network.")] = "",
    rpc: Annotated[str, typer.Option(help="Your own JSON-RPC URL, for a network on a public chain.")] = "",
    stake: Annotated[str, typer.Option(help="Total stake. Default, for HYDRA only: what a few jobs need.")] = "",
    min_pay: Annotated[str, typer.Option(help="Skip jobs that pay less per hour. Default: 0.1 tokens.")] = "",
    at_login: Annotated[
        bool | None, typer.Option("--at-login/--not-at-login", help="Start at each login. Default: ask on a terminal.")
    ] = None,
    *,
    account: UnlockOptions,
    output: InteractiveOutput,
) -> None:
    """Join a network and start earning in the background.

    Creates a wallet, says how to fund it and waits, and asks before it stakes. The trainer then takes job after job,
    and gives way whenever you need the computer. It is safe to interrupt this command, and to run it again.

    Example: hydra-node volunteer start hydra://join/LINK
    """
    volunteer = open_client(output, account).volunteer
    if at_login is False:
        volunteer.start_at_login(enabled=False)  # first, or `start` would save the password for it
    volunteer.start(link, rpc=rpc, stake=stake, min_pay=min_pay)
    if at_login is None:
        if volunteer.status().starts_at_login:
            return
        at_login = output.offer("Start at each login too, with the wallet's password in the system's keyring?")
    try:
        volunteer.start_at_login(enabled=at_login)
    except HydraError as error:
        what = f"the trainer is running, but will not start at login: {error.what}"
        raise HydraError(what, expected=error.expected, remedy=error.remedy) from None
    if not at_login:
        output.note("it will not start at login; to change that: hydra-node volunteer start --at-login")


def status(chain: ChainOptions, output: Output) -> None:
    """Show what this computer is doing or why not, and what it has earned.

    Example: hydra-node volunteer status
    """
    client = open_client(output, chain)
    found = client.volunteer.status()
    lines = []
    for trainer in found.trainers:
        lines.append(f"{trainer.state}: {trainer.detail} (wallet {trainer.wallet})")
        for at, message in trainer.messages[-SHOWN_MESSAGES:]:
            lines.append(f"  {datetime.fromtimestamp(at):%d %b %H:%M}  {message}")
    if all(each.state is State.STOPPED for each in found.trainers):
        lines.append("to start earning: hydra-node volunteer start")
    if found.paused:
        lines.append("to end the pause: hydra-node volunteer resume")
    lines.append(f"starts at login: {'yes' if found.starts_at_login else 'no'}")
    if found.log.exists():
        lines.append(f"log: {found.log}")
    output.event("volunteer", "\n".join(lines), **msgspec.to_builtins(found, enc_hook=str))
    if found.trainers:
        earnings = client.volunteer.earnings()
        totals = {
            "jobs": len(earnings),
            "paid_wei": sum(each.paid_wei for each in earnings),
            "pending_wei": sum(each.pending_wei for each in earnings),
        }
        output.details("earnings", totals, client.session.reader.currency)


def limits(
    *,
    given: LimitOptions,
    upload_limit: Annotated[float | None, typer.Option(help="Upload cap in MB/s.")] = None,
    disk_limit: Annotated[float | None, typer.Option(help="Disk limit in GB; 0 for half of the free space.")] = None,
    node: StoreOptions,
    output: Output,
) -> None:
    """Show or save the limits of this computer's trainers.

    A running trainer adopts them. To restore a default, use `hydra-node config unset`.

    Example: hydra-node volunteer limits --threads 2 --hours 22:00-07:30
    """
    volunteer = open_client(output, node).volunteer
    options = vars(given) | {"upload_limit": upload_limit, "disk_limit": disk_limit}
    volunteer.set_limits(**{name: value for name, value in options.items() if value is not None})
    saved, gigabytes = volunteer.limits(), volunteer.disk_limit()
    described = saved.describe() | {"disk": f"{gigabytes:,.1f} GB"}
    text = "\n".join(f"{subject}: {limit}" for subject, limit in described.items())
    output.event("limits", text, **vars(saved), disk_limit=gigabytes)


def pause(
    hours: Annotated[float | None, typer.Option(help="Resume after this many hours. Default: when told to.")] = None,
    *,
    output: Output,
) -> None:
    """Pause this computer's trainers, even across restarts.

    They finish the current step and free their memory. A pause costs no stake.

    Example: hydra-node volunteer pause --hours 2
    """
    open_client(output).volunteer.pause(hours)
    output.event("paused", "training pauses after the current step; to continue: hydra-node volunteer resume")


def resume(output: Output) -> None:
    """End a pause.

    Example: hydra-node volunteer resume
    """
    open_client(output).volunteer.resume()
    output.event("resumed", "the pause has ended; see: hydra-node volunteer status")


def stop(
    forget_password: Annotated[
        bool, typer.Option("--forget-password", help="Also delete it from the keyring, once you have entered it.")
    ] = False,
    *,
    account: UnlockOptions,
    output: Output,
) -> None:
    """Stop earning, and no longer start at login.

    Example: hydra-node volunteer stop
    """
    volunteer = open_client(output, account).volunteer
    was_running = volunteer.stop()
    text = "the volunteer is stopped, and will not start at login; for your pay and stake, see: hydra-node balance"
    output.event("volunteer_stopped", text, was_running=was_running)
    if forget_password:
        volunteer.forget_password()
        output.note("the keyring no longer holds the wallet's password")
