"""The CPU time of a whole local job on chats, from the command to the export, against the same job in PEFT.

    python -m benchmarks.short_job [--model M] [--rows 40] [--steps 4] [--batch 4] [--dtype T] [--json OUT] CHATS

CHATS is a JSONL file with "messages", or with a question and then its answer. The first `--rows` are used, and
`--steps 0` takes one pass over them.

Each contender runs on one thread in a process of its own, and its imports count. `peft` takes the job's own batches.
It scores the job's held-out chats before and after, lets both models answer three of them, and saves the adapters and
the merged model; see `benchmarks.workers.peft_job`. Run it twice, since the first run may download and compile.
"""

import argparse
import itertools
import json
from pathlib import Path

import numpy as np

from benchmarks.support import process_cost, result
from examples.demo import workspace
from harness.offline import offline_ipfs
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.evaluation.assessment import EXAMPLES
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import CHAT_MODEL

MODE = result.Mode.LOCAL
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "HYDRA_THREADS"), "1")


def as_chat(line: bytes) -> str:
    row = json.loads(line)
    turns = zip(("user", "assistant"), row.values(), strict=False)
    return json.dumps({"messages": row.get("messages") or [{"role": role, "content": text} for role, text in turns]})


def chats_of_job(folder: Path, model: str, data: Path, options: TrainingOptions) -> dict[str, list]:
    """Return the chats of each of the job's `batches`, and those that are `held_out`."""
    ipfs = offline_ipfs(folder)
    reading = ReadOptions(keep_unused=False, personal_data="keep")
    dataset = importing.create(ipfs, str(data), reading, license_name="none", report=print)
    drafted = draft_model(ipfs, model, dataset, options, print)
    spec = EngineSpec.make(dataset=str(drafted.dataset), parameters=1, **drafted.schedule)
    train, held_out = Samples({"row": np.array(drafted.sample_rows)}).split(spec)
    steps = train.draw(Sampler(spec.seed, len(train)), [(0, spec.steps * spec.global_batch)])
    chats = [json.loads(line)["messages"] for line in data.read_bytes().splitlines()]
    return {
        "batches": [[chats[row] for row in rows] for rows in steps.tensors["row"].reshape(spec.steps, -1)],
        "held_out": [chats[row] for row in held_out.take(np.arange(len(held_out))).tensors["row"]],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("chats", type=Path)
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--rows", type=int, default=40)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--dtype", default="float32", help="of peft; bfloat16 is faster on some processors")
    parser.add_argument("--contenders", nargs="+", choices=("hydra", "peft"), default=("hydra", "peft"))
    parser.add_argument("--json", type=Path, default=Path("build/bench-short-job.json"), help="result file")
    arguments = parser.parse_args()
    MODE.announce()

    figures = {}
    length = {"steps": arguments.steps} if arguments.steps else {"epochs": 1}
    with workspace.locked(arguments.json) as folder, arguments.chats.open("rb") as lines:
        data = folder / "chats.jsonl"
        data.write_text("\n".join(map(as_chat, itertools.islice(lines, arguments.rows))), "utf-8")
        if "hydra" in arguments.contenders:
            flags = {"model": arguments.model, "data": data, "out": folder / "hydra", "batch": arguments.batch} | length
            command = ["-m", "hydra_node", "job", "create", "--local", *(f"--{k}={v}" for k, v in flags.items())]
            figures["hydra"] = process_cost.of_python(command, ONE_THREAD | {"HYDRA_HOME": str(folder / "home")})
        if "peft" in arguments.contenders:
            options = TrainingOptions(batch=arguments.batch, min_trainers=1, **length)
            chats = folder / "batches.json"
            chats.write_text(json.dumps(chats_of_job(folder / "store", arguments.model, data, options)), "utf-8")
            command = ["-m", "benchmarks.workers.peft_job", arguments.model, str(chats), str(folder / "peft")]
            command += [f"--examples={EXAMPLES}", f"--dtype={arguments.dtype}"]
            figures["peft"] = process_cost.of_python(command, ONE_THREAD)
            figures["peft"] |= json.loads((folder / "peft" / "figures.json").read_bytes())

    rows = []
    for contender, metrics in figures.items():
        for metric, value in metrics.items():
            rows.append(result.row("job", contender, metric, "B" if "bytes" in metric else "s", [value]))
            print(f"{contender:<6} {metric:<22} {value:,.1f}")
    settings = {name: getattr(arguments, name) for name in ("model", "rows", "steps", "batch", "dtype")}
    result.write(arguments.json, "short_job", rows, ("torch", "transformers", "peft"), mode=MODE, **settings)


if __name__ == "__main__":
    main()
