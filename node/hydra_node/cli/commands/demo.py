"""`hydra-node demo` and `demo-finetune`: run the end-to-end demos locally."""

import json
import sys
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console import session
from hydra_node.cli.console.options import InvalidOptionError
from hydra_node.cli.console.output import Output
from hydra_node.cli.demo import digits, workspace
from hydra_node.cli.demo.scenario import digits_scenario
from hydra_node.cli.demo.screen import Screen, print_report
from hydra_node.devnet import chains
from hydra_node.system.filesystem import private_directory

TYPER_SETTINGS = {"demo_finetune": {"context_settings": {"allow_extra_args": True, "ignore_unknown_options": True}}}
DEFAULT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"


def demo(
    chain: Annotated[str, typer.Option(help="embedded, ganache, anvil, or a development chain's URL.")] = "embedded",
    seed: Annotated[int, typer.Option(min=0, help="Random seed for the data split.")] = 1,
    out: Annotated[Path, typer.Option(help="Report. Logs go to NAME.files.")] = Path("build/demo-report.json"),
    *,
    output: Output,
) -> None:
    """Run the end-to-end demo on this machine.

    Starts a chain, runs and scores a data campaign, trains a model while one trainer crashes and another cheats, claims
    the rewards, and reconciles the balances. Exits with status 1 if any check fails.

    Example: hydra-node demo --seed 2
    """
    if chains.parse_kind(chain) is None:
        chains.attach(chain)  # Fail on an unreachable chain before changing any files.
    with workspace.locked(out) as folder, Screen(Console(stderr=output.as_json)) as screen:
        out.unlink(missing_ok=True)
        report = session.run(digits.run(folder, chain, seed, screen))
        out.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    if output.as_json:
        sys.stdout.write(json.dumps(report) + "\n")
    else:
        print_report(Console(), report, out)
    if not all(check["passed"] for check in report["checks"]):
        raise typer.Exit(1)


def demo_finetune(
    context: typer.Context,
    model: Annotated[str, typer.Option(help="Hub name or folder.")] = DEFAULT_MODEL,
    data: Annotated[str, typer.Option(help="As for job create. Default: bundled support requests.")] = "",
    out: Annotated[Path, typer.Option(help="The model and logs go to OUT.files.")] = Path("build/finetune"),
    *,
    output: Output,
) -> None:
    """Fine-tune a pretrained model as a paid job on this machine.

    Starts a private chain, two trainers and a validator, runs a short job, and shows the model's outputs
    before and after. Other options are passed to job create. Exits with status 1 unless all work is paid.

    Example: hydra-node demo-finetune --model facebook/dinov2-small --data photos/
    """
    from hydra_node.cli.demo import finetune
    from hydra_node.roles.sponsor.export import describe_metrics

    folder = workspace.path_for(out)
    if any(Path(path).resolve().is_relative_to(folder.resolve()) for path in (model, data) if path):
        raise InvalidOptionError(f"an input is in {folder}, which each run clears", remedy="choose another --out")
    with workspace.locked(out), Screen(Console(stderr=True)) as screen:
        report = session.run(finetune.run(folder, model, data, context.args, screen))
    accounts = report["accounts"]
    output.table("outputs", ("unseen_input", "expected", "before", "after"), report["outputs"], "")
    pay = [(name, each.samples, each.owed, each.paid, each.slashed) for name, each in accounts.items()]
    output.table("pay", ("trainer", "samples", "owed_wei", "paid_wei", "slashed_wei"), pay, "", HYDRA_TOKEN)
    for stage, each in report["metrics"].items():
        text = f"{stage:>6}: {describe_metrics(each)} on {each['samples']:,} held-out samples"
        output.event(stage, text, **each)
    output.event("model", f'load the model with from_pretrained("{folder / "model"}")', folder=folder / "model")
    if any(each.slashed or each.paid != each.owed for each in accounts.values()):
        raise typer.Exit(1)


def sample_data(
    folder: Annotated[Path, typer.Argument(help="Output directory, created if missing.")],
    seed: Annotated[int, typer.Option(min=0, help="Random seed for the data split.")] = 1,
    *,
    output: Output,
) -> None:
    """Write sample data. The demo's handwritten digits are split into one .npz file per participant.

    Example: hydra-node devnet data build/digits
    """
    scenario = digits_scenario(seed)
    parts = {"reference": scenario.reference, "test": scenario.test, **scenario.contributors}
    private_directory(folder)
    for name, part in parts.items():
        part.save(folder / f"{name}.npz")
    files = [str(folder / f"{name}.npz") for name in parts]
    output.event("data", "\n".join(files), files=files)
