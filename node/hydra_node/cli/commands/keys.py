"""`hydra-node keys`: grant access to sealed datasets beyond what the contracts authorize."""

from __future__ import annotations

from typing import Annotated

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.node_options import StoreOptions
from hydra_node.cli.console.output import Output

app = Commands(no_args_is_help=True, help="Manage access to sealed (encrypted) datasets.")

DatasetArgument = Annotated[str, typer.Argument(help="CID of a sealed dataset whose keys you hold.")]
AddressArgument = Annotated[str, typer.Argument(help="Account address.")]


@app.command()
def grant(dataset: DatasetArgument, address: AddressArgument, node: StoreOptions, output: Output) -> None:
    """Grant an account access to a sealed dataset. It can fetch the keys while your node runs.

    Example: hydra-node keys grant bafyrei... 0x52908400098527886E0F7030069857D2E4169EE7
    """
    from hydra_node.chain.addresses import parse_address
    from hydra_node.cli.console.dataset_source import decryptable_payloads, key_ring

    address = parse_address(address)
    ring, payloads = key_ring(node), decryptable_payloads(node, dataset)
    for payload in payloads:
        ring.grant(payload, address)
    text = f"granted {address} access to {pluralize(len(payloads), 'submission')} of {dataset}"
    output.event("granted", text, cid=dataset, address=address, submissions=len(payloads))


@app.command()
def revoke(dataset: DatasetArgument, address: AddressArgument, node: StoreOptions, output: Output) -> None:
    """Revoke an account's access to a sealed dataset. Keys that it has already fetched remain usable.

    Example: hydra-node keys revoke bafyrei... 0x52908400098527886E0F7030069857D2E4169EE7
    """
    from hydra_node.chain.addresses import parse_address
    from hydra_node.cli.console.dataset_source import decryptable_payloads, key_ring

    address = parse_address(address)
    ring, payloads = key_ring(node), decryptable_payloads(node, dataset)
    for payload in payloads:
        ring.revoke(payload, address)
    text = f"revoked access to {dataset} for {address}"
    output.event("revoked", text, cid=dataset, address=address, submissions=len(payloads))
