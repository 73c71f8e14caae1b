"""`hydra-node job list` and `campaign list`."""

from hydra_node.cli.console.client_options import ChainOptions, SwarmOptions, open_client
from hydra_node.cli.console.output import Output, labeled_state
from hydra_node.client.client import Client
from hydra_node.roles.participant.listing import Summary


def list_jobs(chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """List the training jobs on this chain.

    Example: hydra-node job list
    """
    client = open_client(output, chain, swarm)
    _print_table(client, output, "job", client.jobs())


def list_campaigns(chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """List the campaigns on this chain.

    Example: hydra-node campaign list
    """
    client = open_client(output, chain, swarm)
    _print_table(client, output, "campaign", client.campaigns())


def _print_table(client: Client, output: Output, noun: str, summaries: list[Summary]) -> None:
    columns = (noun, "title", "state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
    rows = [list(labeled_state(vars(each)).values()) for each in summaries]
    empty = f"no {noun}s yet; to create one, see: hydra-node {noun} create --help"
    output.table(f"{noun}s", columns, rows, empty, client.session.reader.currency)
