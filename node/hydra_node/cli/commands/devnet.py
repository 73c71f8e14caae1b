"""`hydra-node devnet`: manage a local development network."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.amounts import HYDRA_TOKEN, pluralize
from hydra_node.chain.files import private_directory
from hydra_node.chain.wallet.password import read_password
from hydra_node.cli.console.account_options import KeystoreOptions, UnlockOptions
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.options import InvalidOptionError, default_devnet, positive_amount
from hydra_node.cli.console.output import Output
from hydra_node.cli.console.progress import waiting_for

app = Commands(no_args_is_help=True, help="Manage a local development network.")

DirectoryOption = Annotated[Path | None, typer.Option("--dir", help="Devnet directory. Default: HYDRA_HOME/devnet.")]


@app.command()
def up(
    trainers: Annotated[
        int | None,
        typer.Option(min=0, max=16, help="Also run a validator and this many trainers, and create and fund --wallet."),
    ] = None,
    chain: Annotated[str, typer.Option("--chain", help="Chain backend: embedded, ganache or anvil.")] = "embedded",
    port: Annotated[
        int | None,
        typer.Option("--port", min=0, max=65535, help="JSON-RPC port; 0 picks a free port. Default: 8545 if free."),
    ] = None,
    block_time: Annotated[int, typer.Option("--block-time", min=0, help="Seconds between blocks.")] = 1,
    share: Annotated[
        str, typer.Option("--share", help="Let other machines join at this machine's IP or IP:PORT. See `invite`.")
    ] = "",
    directory: DirectoryOption = None,
    *,
    account: UnlockOptions,
    output: Output,
) -> None:
    """Start the devnet in the background. It consists of a chain, the contracts and a bootstrap peer.

    With --trainers, it is ready for your first job.

    Example: hydra-node devnet up --trainers 2
    """
    from hydra_node.devnet import chains, lifecycle, network_file, services, workers

    kind = chains.parse_kind(chain)
    if kind is None:
        raise chains.UnknownChainError(f"cannot start external chain {chain}", expected=", ".join(chains.PROGRAMS))
    folder = directory or default_devnet()
    public = _public_address(share) if share else ""
    peer, gateway = services.peer(folder), services.gateway(folder)
    running = lifecycle.running(folder)
    mines_on_demand = (running.block_time if running else block_time) == 0
    if trainers is not None and mines_on_demand:
        raise InvalidOptionError("with --block-time 0, no deadline of a job passes", remedy="restart with another")
    if public and mines_on_demand:
        # Each block is at least a second later than its parent, so anybody could advance time with transactions.
        raise InvalidOptionError("a devnet with --block-time 0 cannot be shared", remedy="restart it with another")
    user = "" if trainers is None else _find_or_create_wallet(account)  # prompts before the slow part
    if running is None:
        # These are left over from a chain that crashed, whose port another may take.
        gateway.down()
        workers.down(folder)
    status = lifecycle.up(folder, kind, block_time=block_time, port=port)
    listen = os.environ.get("HYDRA_LISTEN") or "127.0.0.1:0"
    if public:
        shared: str | None = gateway.up(public)
        address = peer.up(f"{public.rpartition(':')[0]}:{listen.rpartition(':')[2]}")
    else:
        shared, address = gateway.address(), peer.address() or peer.up(listen)
    network_file.write(folder, status.rpc, (address,))
    then = f"shared at {shared}; for a link, run: hydra-node invite" if shared else "try: hydra-node devnet status"
    text = f"chain {status.chain_id} at {status.rpc}, peer at {address}; {then}"
    output.event(
        "up", text, rpc=status.rpc, chain_id=status.chain_id, peer=address, shared=shared, directory=str(folder)
    )
    if os.environ.get("HYDRA_RPC", "") not in ("", status.rpc):
        # The URL is not shown, because it may contain an API key.
        output.note(
            "WARNING: other commands use the chain in your rpc setting or HYDRA_RPC, which is not this devnet's URL; "
            "unset rpc, deployment and bootstrap (see: hydra-node config --help), or use another HYDRA_HOME"
        )
    if trainers is not None:
        with waiting_for("the validator and the trainers"):
            workers.up(folder, trainers, rpc=status.rpc, peer=address, user=user)
        text = (
            f"a validator and {pluralize(trainers, 'trainer')} are running, and the wallet {account.wallet} is funded; "
            "next, see: hydra-node job create --help"
        )
        output.event("ready", text, workers=workers.running(folder), wallet=account.wallet, address=user)


def _find_or_create_wallet(account: UnlockOptions) -> str:
    """Return the address of the user's wallet. Asks for a password only to create one."""
    from hydra_node.chain.wallet.keystore import WalletNotFoundError

    try:
        return account.address()
    except WalletNotFoundError:
        prompt = f"Password for the new wallet {account.wallet}: "
        password = read_password(account.password_file, prompt=prompt, confirm=True)
        return account.wallets().new(account.wallet, password).address


def _public_address(share: str) -> str:
    """Parse `--share` into HOST:PORT. Raises InvalidAddressError, InvalidOptionError."""
    from hydra_node.p2p.dualstack import is_unicast_ip
    from hydra_node.p2p.host import parse_listen

    host, port = (share, 0) if is_unicast_ip(share) or ":" not in share else parse_listen(share)
    if not is_unicast_ip(host):
        raise InvalidOptionError(f"cannot share at {share!r}", expected="the IP address at which others reach you")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@app.command()
def down(directory: DirectoryOption = None, *, output: Output) -> None:
    """Stop the devnet with its validator and trainers, and keep its state.

    Example: hydra-node devnet down
    """
    from hydra_node.devnet import lifecycle, network_file, services, workers

    folder = directory or default_devnet()
    stopped = [
        workers.down(folder),
        services.gateway(folder).down(),
        services.peer(folder).down(),
        lifecycle.down(folder),
    ]
    network_file.remove(folder)
    text = "stopped" if any(stopped) else "nothing was running"
    output.event("down", text, stopped=any(stopped))


@app.command()
def status(directory: DirectoryOption = None, *, output: Output) -> None:
    """Show the devnet's processes and contract addresses.

    Example: hydra-node devnet status
    """
    from hydra_node.chain.rpc.client import Rpc
    from hydra_node.devnet import lifecycle, services, workers

    folder = directory or default_devnet()
    now = lifecycle.running(folder)
    if now is None:
        output.event("status", "no devnet is running; start one: hydra-node devnet up", running=False)
        return
    peer, shared = services.peer(folder).address(), services.gateway(folder).address()
    block = int(Rpc(now.rpc, chain_id=now.chain_id).request("eth_blockNumber"), 16)
    contracts = lifecycle.contracts(folder)
    peers = [peer] if peer else []
    lines = [f"{now.kind} chain {now.chain_id} at {now.rpc}, block {block}, process {now.pid}"]
    lines += [f"peer at {peer}" if peer else "the bootstrap peer is not running; start it: hydra-node devnet up"]
    lines += [f"shared at {shared}"] if shared else []
    processes = workers.running(folder)
    lines += [f"{name}: process {pid}, files in {folder / 'workers' / name}" for name, pid in processes.items()]
    lines += [f"  {name} {address}" for name, address in (contracts or {}).items()]
    output.event(
        "status",
        "\n".join(lines),
        running=True,
        chain=now.kind,
        rpc=now.rpc,
        chain_id=now.chain_id,
        block=block,
        pid=now.pid,
        peers=peers,
        shared=shared,
        workers=processes,
        contracts=contracts,
    )


@app.command()
def fund(
    wallet: Annotated[str, typer.Argument(help="Recipient: a local wallet name or an address.")],
    amount: Annotated[str, typer.Option("--amount", help="Amount of tokens to send.")] = "1000 HYDRA",
    directory: DirectoryOption = None,
    *,
    keystore: KeystoreOptions,
    output: Output,
) -> None:
    """Fund an account with devnet tokens and ether for gas.

    Example: hydra-node devnet fund me
    """
    from hydra_node.devnet import lifecycle

    wei = positive_amount(amount, HYDRA_TOKEN)
    address = keystore.address_of(wallet)
    lifecycle.fund(directory or default_devnet(), address, wei)
    output.event("funded", f"{HYDRA_TOKEN.format(wei, 'exact')} sent to {address}", address=address, amount_wei=wei)


@app.command("data")
def sample_data(
    folder: Annotated[Path, typer.Argument(help="Output directory, created if missing.")],
    seed: Annotated[int, typer.Option("--seed", min=0, help="Random seed for the data split.")] = 1,
    *,
    output: Output,
) -> None:
    """Write sample data. The demo's handwritten digits are split into one .npz file per participant.

    Example: hydra-node devnet data build/digits
    """
    from hydra_node.cli.demo.scenario import digits_scenario

    scenario = digits_scenario(seed)
    parts = {"reference": scenario.reference, "test": scenario.test, **scenario.contributors}
    private_directory(folder)
    for name, part in parts.items():
        part.save(folder / f"{name}.npz")
    files = [str(folder / f"{name}.npz") for name in parts]
    output.event("data", "\n".join(files), files=files)
