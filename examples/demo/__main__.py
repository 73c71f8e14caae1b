"""`python -m examples.demo`, which `make demo` runs."""

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from examples.demo import program, story, workspace
from examples.demo.screen import Screen
from examples.demo.summary import print_report
from hydra_node.devnet import chains
from hydra_node.errors import HydraError


def main(
    chain: Annotated[str, typer.Option(help="embedded, ganache, anvil, or a development chain's URL.")] = "embedded",
    seed: program.Seed = 1,
    out: Annotated[Path, typer.Option(help="Report. Logs go to NAME.files.")] = Path("build/demo-report.json"),
    as_json: program.AsJson = False,
) -> None:
    """Run the end-to-end demo on this machine.

    A bank's model fails a group that its data lacks. It buys that data and pays for a new model, while participants
    crash and cheat. Exits with status 1 if any check fails.
    """
    if chain not in chains.PROGRAMS:  # Fail on an unreachable chain before changing any files.
        if not chain.startswith(("http://", "https://")):
            raise HydraError(f"unknown chain {chain[:80]!r}", expected=f"{', '.join(chains.PROGRAMS)} or a URL")
        if chains.probe_chain_id(chain) is None:
            raise HydraError(f"no chain responded at {chain}", remedy="start one, or check the URL")
    with workspace.locked(out) as folder, Screen(Console(stderr=as_json)) as screen:
        out.unlink(missing_ok=True)
        report = program.run(story.run(folder, chain, seed, screen))
        out.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    if as_json:
        print(json.dumps(report))
    else:
        print_report(Console(), report, out)
    if not all(check["passed"] for check in report["checks"]):
        raise typer.Exit(1)


if __name__ == "__main__":
    program.start(main)
