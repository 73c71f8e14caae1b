"""A paid job on a local chain, with one trainer on a card and one on the CPU, whose steps a CPU validator all replays.

    python -m tests.support.exact.card_job DEVICE

`scripts.gpu_check` runs it. Every participant is a process of its own, and the trainers compute in their sandboxes.
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path
from unittest import mock

from hydra_node.compute.exact.execution import CPU
from hydra_node.system import filesystem

STEPS = 8
DEVICES_FILE = "HYDRA_TEST_DEVICES_FILE"
MODEL = {"hidden_size": 64, "intermediate_size": 160, "num_hidden_layers": 2, "num_attention_heads": 4}
_SHOWN_LINES = 25


def train_and_record_devices(path: Path) -> None:
    """Run `hydra-node`, and append to a file where each of its contributions was computed."""
    from hydra_node.cli.main import main
    from hydra_node.compute.engine.workload import TrainingWorkload

    gradient = TrainingWorkload.gradient

    def recording(workload, model, *arguments):
        computed = gradient(workload, model, *arguments)
        with path.open("a", encoding="utf-8") as file:
            file.write(f"{model.device}\n")  # only now, since the CPU may have taken over
        return computed

    with mock.patch.object(TrainingWorkload, "gradient", recording):
        main()


def write_job(folder: Path) -> list[str]:
    """Write a tiny random language model and its data, and return the options of `job create`."""
    from tests.support.training.pretrained import save_model

    model = save_model("llama", folder / "model", **MODEL)
    rows = [{"prompt": f"add {number} and 7", "completion": f"It is {number + 7}."} for number in range(100, 300)]
    data = folder / "sums.jsonl"
    data.write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    schedule = [f"--steps={STEPS}", "--batch=16", "--lora=8", "--min-trainers=2"]
    return [f"--model={model}", f"--data={data}", "--reward=100 HYDRA", *schedule]


async def run_job(device: str, folder: Path) -> None:
    from examples.demo.cluster import SPONSOR, Cluster, Node

    started = time.monotonic()
    devices = {"card": device, "cpu": CPU}
    trainers = [
        Node(name, ("--device", each), {DEVICES_FILE: str(folder / f"{name}.devices")})
        for name, each in devices.items()
    ]

    class RecordingCluster(Cluster):
        async def start_trainers(self, stake: str) -> None:
            for node in self.trainers:
                await self.spawn(node, __spec__.name, "stake-and-train", "--stake", stake, "--yes")

    def show(name: str, event: dict) -> None:
        print(f"{time.monotonic() - started:4.0f} s {name}: {event.get('event')} {event.get('message', '')}"[:240])

    job = asyncio.create_task(asyncio.to_thread(write_job, folder))
    async with RecordingCluster.start(folder, trainers, [Node("validator")], show) as cluster:
        cluster.env["HYDRA_DEVICE"] = CPU  # for the sponsor and the validator
        await cluster.open_job(*await job, audit_rate=1, early_stopping=False)
        outcome = await cluster.finish()
        spec = (await cluster.event(SPONSOR, "plan"))["spec"]
        audited = await cluster.event("validator", "audited")

    assert spec["audit_rate"] == 1 and audited["steps"] == len(outcome.steps) == STEPS, audited
    print(f"the validator has certified {STEPS} steps at the audit rate 1")
    for name, requested in devices.items():
        account = outcome.accounts[name]
        used = Counter((folder / f"{name}.devices").read_text(encoding="utf-8").split())
        print(f"{name}: gradients by device {dict(used)}, {account}")
        assert used.keys() == {requested}, f"the trainer {name} did not compute only on {requested}"
        assert account.paid == account.owed > 0 and not account.slashed, f"the trainer {name} was not paid in full"


def check_job(device: str) -> None:
    with filesystem.scratch_folder("hydra-job-") as folder:
        try:
            asyncio.run(run_job(device, folder))
        except BaseException:
            for log in sorted(folder.glob("logs/*.log")):
                lines = log.read_text(encoding="utf-8", errors="replace").splitlines()
                print(f"the end of {log.name}:", *lines[-_SHOWN_LINES:], sep="\n  ")
            raise


if __name__ == "__main__":
    if DEVICES_FILE in os.environ:
        train_and_record_devices(Path(os.environ[DEVICES_FILE]))
    else:
        check_job(sys.argv[1])
