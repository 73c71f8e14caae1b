"""`hydra-node job verify`: replay a training job on this machine."""

from __future__ import annotations

import re
from typing import Annotated

import typer

from hydra_node.chain.enums import Kind
from hydra_node.cli.console import session
from hydra_node.cli.console.jobs import require_job
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.options import InvalidOptionError, require_tokens
from hydra_node.cli.console.output import InteractiveOutput


def verify(
    number: Annotated[int, typer.Argument(min=1, help="Job ID.")],
    steps: Annotated[
        str, typer.Option("--steps", metavar="A:B", help="Only the steps from A to before B, counted from 0.")
    ] = "",
    accuse: Annotated[bool, typer.Option("--accuse", help="Accuse a false step on chain, for a bond.")] = False,
    threads: Annotated[int, typer.Option("--threads", min=1, max=1024, help="CPU threads that compute.")] = 1,
    *,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Replay a job's certified steps, and check that they lead to its model.

    Needs no wallet or stake, except with --accuse. Stops at the first false step, and then exits with status 1.
    Repeating the command resumes it.

    Example: hydra-node job verify 2
    """
    first, stop = _parse_range(steps)
    client = node.client() if accuse else node.reader()
    require_job(client, number, Kind.TRAINING)
    # This loads the kernels, which takes seconds.
    from hydra_node.cli.console.job_verification import JobVerification
    from hydra_node.protocol.jobs.registration import unallocated_stake

    if accuse:  # ask now, because the replay may take days
        bond = client.training.bond_of(number)
        require_tokens(client, bond - unallocated_stake(client))
        output.confirm(f"If a step is false, stake {client.currency.format(bond, 'exact')} as a bond and accuse it?")
    verification = JobVerification(node, client, number, output, threads=threads, may_accuse=accuse)
    if not session.run(verification.run(first, stop)):
        raise typer.Exit(1)


def _parse_range(text: str) -> tuple[int, int | None]:
    """Return the first step and the end of a range such as "100:200". Either may be left out."""
    found = re.fullmatch(r"([0-9]{0,10}):([0-9]{0,10})", text or ":")
    if found is None:
        raise InvalidOptionError(f"invalid --steps {text!r}", expected="a range such as 100:200, 100: or :200")
    first = int(found[1] or 0)
    if not found[2]:
        return first, None
    if int(found[2]) <= first:
        raise InvalidOptionError(f"--steps {text} holds no step", expected="A:B with A below B")
    return first, int(found[2])
