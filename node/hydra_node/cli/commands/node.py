"""`hydra-node node`: run and inspect a wallet's node."""

from typing import Annotated

import typer

from hydra_node.cli.console.client_options import AccountOptions, DataDirOption, NodeOptions, StoreOptions, open_client
from hydra_node.cli.console.options import reject_conflicts
from hydra_node.cli.console.output import Output
from hydra_node.daemon import background


def start(
    context: typer.Context,
    foreground: Annotated[bool, typer.Option("--foreground", help="Run in this terminal, until Ctrl-C.")] = False,
    locked: Annotated[bool, typer.Option("--locked", help="Sign nothing: do not reveal data or claim.")] = False,
    until_idle: Annotated[bool, typer.Option("--until-idle", help="Exit when the wallet has no duty left.")] = False,
    relay_limit: Annotated[float, typer.Option(min=0, help="Maximum rate for relaying for peers, in MB/s.")] = 2.0,
    *,
    options: NodeOptions,
    output: Output,
) -> None:
    """Run a wallet's node, in the background until `node stop`.

    Serves pinned content and the keys of sealed data, relays for peers, pins the models of the wallet's jobs and claims
    its rewards. While a trainer of the same wallet runs, it stands by. With --locked, it needs no wallet or chain and
    can be a bootstrap peer.

    Example: hydra-node node start --foreground --locked --listen 127.0.0.1:4001
    """
    if locked:
        reject_conflicts(context, "--locked", "password_file")
    client = open_client(output, options)
    if foreground:
        background.serve(client.session, relay_limit, locked=locked, until_idle=until_idle).wait()
    else:
        client.start_node(locked=locked, until_idle=until_idle, relay_limit=relay_limit)


def stop(node: StoreOptions, output: Output) -> None:
    """Stop the node and every command that shares it, as Ctrl-C would.

    Example: hydra-node node stop
    """
    count = open_client(output, node).stop_node()
    output.event("node_stopped", "stopped" if count else "the node is not running", processes=count)


def status(*, account: AccountOptions, data_dir: DataDirOption = None, output: Output) -> None:
    """Show whether the node runs, its disk use and its unfinished duties. No password is required.

    Example: hydra-node node status
    """
    found = vars(open_client(output, account, data_dir=data_dir).node_status())
    # No quota is a value, whereas the other fields are None only if they do not apply.
    output.details("node", {name: value for name, value in found.items() if value is not None or name == "quota_bytes"})
