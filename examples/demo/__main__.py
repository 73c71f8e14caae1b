"""`python -m examples.demo`, which `make demo` runs."""

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from examples.demo import own_data, program, story, workspace
from examples.demo.screen import Screen
from examples.demo.summary import print_report
from hydra_node.devnet import chains
from hydra_node.errors import HydraError, InvalidOptionError


def main(
    context: typer.Context,
    *,
    data: Annotated[Path | None, typer.Option(help="Your own texts, table, photos or speech.")] = None,
    chain: Annotated[str, typer.Option(help="embedded, ganache, anvil, or a development chain's URL.")] = "embedded",
    seed: program.Seed = 1,
    out: Annotated[Path, typer.Option(help="Report. Logs and the model go beside it.")] = Path(
        "build/demo-report.json"
    ),
    as_json: program.AsJson = False,
) -> None:
    """Run a whole network on this machine, and leave a model that you can run.

    A post office misreads the digits that its data lacks. It buys that data and pays for a new model, while
    participants crash and cheat. Exits with status 1 if any check fails.

    With --data, it runs a paid job on that data instead. Other options, such as --model, are passed to job create.
    """
    _check_chain(chain)
    if data:
        data = data.expanduser()  # the shell does not, inside the Makefile's quotes
        own_data.check_inputs(data, context.args, workspace.path_for(out))
    elif context.args:
        raise InvalidOptionError(f"{context.args[0]} needs your own data", remedy="add DATA=path, or --data path")

    workspace.require_replaceable(out, out)
    with workspace.locked(out) as folder, Screen(Console(stderr=as_json)) as screen:
        out.unlink(missing_ok=True)
        if data:
            model = own_data.new_model_folder(out.parent / "models", data)
            model.parent.mkdir(exist_ok=True)
            options = [f"--data={data}", f"--out={model}", f"--seed={seed}", *context.args]
            report = program.run(own_data.run(folder, chain, options, screen))
        else:
            report = program.run(story.run(folder, chain, seed, screen))
        out.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")

    if as_json:
        print(json.dumps(report))
    elif data:
        print(f"\nRun your model: {report['command']}")
    else:
        print_report(Console(), report, out)
    if not all(check["passed"] for check in report.get("checks", ())):
        raise typer.Exit(1)


def _check_chain(chain: str) -> None:
    """Fail on an unreachable chain before any files are changed."""
    if chain in chains.PROGRAMS:
        return
    if not chain.startswith(("http://", "https://")):
        raise HydraError(f"unknown chain {chain[:80]!r}", expected=f"{', '.join(chains.PROGRAMS)} or a URL")
    if chains.probe_chain_id(chain) is None:
        raise HydraError(f"no chain responded at {chain}", remedy="start one, or check the URL")


if __name__ == "__main__":
    program.start(main, extra_options=True)
