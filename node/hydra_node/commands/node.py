"""`hydra-node node`: manage a wallet's node in the background."""

from __future__ import annotations

from collections import deque
from typing import Annotated

import typer

from hydra_node.console import background, session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
)
from hydra_node.console.output import Output
from hydra_node.errors import HydraError

app = typer.Typer(no_args_is_help=True, help="Manage the node that serves a wallet's jobs and claims its rewards.")


@app.command()
def start(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run `serve --unlock` in the background until `node stop`. The password reaches it through a pipe.

    Example: hydra-node node start --wallet me
    """
    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    options.client()  # report a wrong password or endpoint here, not in the log
    pid = background.start(options, until_idle=False).pid
    Output(as_json).event("node_started", f"the node runs as process {pid}; see: hydra-node node status", pid=pid)


@app.command()
def stop(
    timeout: Annotated[float, typer.Option("--timeout", min=0, help="Seconds to wait for a trainer's handover.")] = 300,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Stop the node and every command that shares it, as Ctrl-C would.

    Example: hydra-node node stop
    """
    count = background.stop(NodeOptions(wallet, data_dir=data_dir).folder, timeout)
    Output(as_json).event("node_stopped", "stopped" if count else "the node is not running", processes=count)


@app.command()
def status(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show whether the node runs, its disk use and its unfinished duties. No password is required.

    Example: hydra-node node status
    """
    from hydra_node.daemon.duties import Ledger
    from hydra_node.daemon.registry import processes
    from hydra_node.jobs.disk import usage
    from hydra_node.storage.blockstore.store import BlockStore

    options = NodeOptions(wallet, keystore=keystore, data_dir=data_dir)
    live, store = processes(options.folder).values(), BlockStore(options.folder / "store")
    owner = next((each for each in live if each.address), None)
    fields: dict[str, object] = {"running": owner is not None}
    if owner:
        fields |= {"pid": owner.pid, "address": owner.address, "unlocked": owner.unlocked}
    fields |= {"processes": sorted(each.pid for each in live), "used_bytes": usage(store), "quota_bytes": store.quota}
    try:
        pending = Ledger(options.folder, session.open_chain(rpc, deployment), options.account).pending()
        fields["duties"] = [f"{duty.role} of job {duty.job}" for duty in pending]
    except HydraError as error:
        fields["duties_unknown"] = error.what
    Output(as_json).details("node", fields)


@app.command()
def logs(
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="Number of lines.")] = 50,
    wallet: WalletOption = "me",
    data_dir: DataDirOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print the end of the background node's log.

    Example: hydra-node node logs -n 20
    """
    if not (path := NodeOptions(wallet, data_dir=data_dir).folder / background.LOG_FILE).exists():
        raise background.NodeError(
            f"no background node has run in {path.parent}", remedy="trainers and other commands log to their terminal"
        )
    with path.open(errors="replace") as file:
        for line in deque(file, lines):
            Output(as_json).event("log", line.rstrip(), line=line.rstrip())
