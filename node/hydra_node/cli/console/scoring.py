"""What `hydra-node campaign` and `hydra-validator score` share."""

from collections.abc import Sequence

from hydra_node.cli.console.output import Output
from hydra_node.protocol.campaigns.coverage import Coverage


def show_coverage(output: Output, coverage: Sequence[Coverage]) -> None:
    """Print a table of groups. Before scoring, it has only what is wanted and what the reference set covers."""
    columns = ["group", "extra_percent", "reference"]
    if any(row.submitted is not None for row in coverage):
        columns += ["submitted", "accepted", "accepted_percent"]
    output.table("groups", columns, [[getattr(row, name) for name in columns] for row in coverage], "no groups")
    if any(row.extra_percent for row in coverage):
        output.note("only invited contributors earn the extra percent")
