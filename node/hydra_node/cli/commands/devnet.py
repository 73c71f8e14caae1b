"""`hydra-node devnet`: manage a local development network."""

from dataclasses import asdict
from typing import Annotated

import typer

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console.options import reject_without
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.events import Busy
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize


def up(
    context: typer.Context,
    trainers: Annotated[int | None, typer.Option(help="Run this many trainers and a validator. At first, 2.")] = None,
    bare: Annotated[bool, typer.Option("--bare", help="Run no validator or trainers, and fund no wallet.")] = False,
    chain: Annotated[str | None, typer.Option(help="For a new devnet: embedded (default), ganache or anvil.")] = None,
    port: Annotated[int | None, typer.Option(min=0, max=65535, help="JSON-RPC port. Default: 8545 if free.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Start a local network that can train, and fund your wallet with test tokens.

    It runs in the background. After `devnet down`, it resumes with the same chain, validator and trainers.
    If it is running, this prints its addresses again, and with --json its processes and contracts too.
    For a network that other machines can join, see `host start`.

    Example: hydra-node devnet up
    """
    devnet, listen = client.devnet, client.config.listen
    user = ""
    if bare or (trainers is None and devnet.trainers is None):
        reject_without(context, "--trainers", "wallet", "keystore", "password_file")
    elif _is_wallet_chosen(client.session):
        user = client.create_wallet(exist_ok=True)  # prompts before the slow part
    output.report(Busy("waiting for the devnet"))
    status = devnet.up(chain=chain, trainers=trainers, bare=bare, port=port, listen=listen, user=user)
    text = f"{status.chain} chain {status.chain_id} at {status.rpc}, peer at {status.peer}"
    output.event("up", text, directory=devnet.folder, **asdict(status))
    if client.config.rpc not in ("", status.rpc):
        # The URL is not shown, because it may contain an API key.
        output.note(
            "WARNING: other commands use the chain in your rpc setting or HYDRA_RPC, which is not this devnet's URL; "
            "unset rpc, deployment and bootstrap (see: hydra-node config --help), or use another HYDRA_HOME"
        )
    if status.workers:
        text = f"a validator and {pluralize(len(status.workers) - 1, 'trainer')} are running"
        funded = {}
        if user:
            text += f", and the wallet {client.session.wallet_name} is topped up with test tokens"
            funded = {"wallet": client.session.wallet_name, "address": user}
        first_job = "hydra-node job create --model mlp --data TABLE.csv --label COLUMN --out my-model"
        output.event("ready", f"{text}; next, try: {first_job}", workers=status.workers, **funded)
    else:
        output.note("this devnet is bare; for a validator and trainers, run: hydra-node devnet up --trainers 2")


def _is_wallet_chosen(session: Session) -> bool:
    """Return False if there are several wallets and none is the default. A restart must not then create another."""
    return bool(session.config.wallet) or session.has_wallet or not session.wallets.list()


def down(client: Client, output: Output) -> None:
    """Stop the devnet with its validator and trainers, and keep its state.

    Example: hydra-node devnet down
    """
    stopped = client.devnet.down()
    output.event("down", "stopped" if stopped else "nothing was running", stopped=stopped)


def fund(
    recipient: Annotated[str, typer.Argument(help="A local wallet name or an address.")],
    amount: Annotated[str, typer.Option(help="Amount of tokens to send.")] = "1000 HYDRA",
    *,
    client: Client,
    output: Output,
) -> None:
    """Fund an account with devnet tokens and ether for gas.

    Example: hydra-node devnet fund me
    """
    address = client.session.address_of(recipient)
    wei = client.devnet.fund(address, amount)
    output.event("funded", f"{HYDRA_TOKEN.format(wei, 'exact')} sent to {address}", address=address, amount_wei=wei)
