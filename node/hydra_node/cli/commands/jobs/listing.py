"""`hydra-node job list`, which starts faster without the imports of the other job commands."""

from hydra_node.chain.enums import Kind
from hydra_node.cli.console.hosted_fields import simplify_if_hosted
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.escrow.listing import list_jobs


def list_(client: Client, output: Output) -> None:
    """List the training jobs and the campaigns on this chain.

    Example: hydra-node job list
    """
    found = list_jobs(client.session, Kind.TRAINING, Kind.CAMPAIGN)
    columns = ("job", "kind", "title", "state", "deposited_wei", "paid_wei", "refunded_wei", "sponsor")
    jobs = [dict(zip(columns, output.status_fields(each).values(), strict=True)) for each in found]
    shown = [simplify_if_hosted(client.session, output, job) for job in jobs]
    rows = [list(job.values()) for job in shown]
    empty = "no jobs or campaigns yet; to create a job, see: hydra-node job create --help"
    output.table("jobs", list(shown[0] if shown else columns), rows, empty, client.session.reader.currency)
