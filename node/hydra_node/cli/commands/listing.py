"""`hydra-node job list`, which starts faster without the imports of the other job commands."""

from hydra_node.chain.enums import Kind
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.roles.participant.listing import summaries


def list_jobs(client: Client, output: Output) -> None:
    """List the training jobs and the campaigns on this chain.

    Example: hydra-node job list
    """
    found = summaries(client.session, Kind.TRAINING, Kind.CAMPAIGN)
    columns = ("job", "kind", "title", "state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
    rows = [list(output.status_fields(each).values()) for each in found]
    empty = "no jobs or campaigns yet; to create a job, see: hydra-node job create --help"
    output.table("jobs", columns, rows, empty, client.session.reader.currency)
