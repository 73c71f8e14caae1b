"""Time and peak memory of creating a large dataset and training from it.

    python -m benchmarks.large_dataset [--rows 5000000] [--steps 30] [--json PATH]

Generates a CSV of labeled texts with 800 bytes per row and imports it with `hydra-node dataset create`. Another process
then runs a node, pins the dataset and trains a small model on globally shuffled rows, loading them as a trainer does.
Peak RSS covers each entire process, including PyTorch and the model. The default size needs 7 GB in TMPDIR.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from benchmarks.support import result

TEXT_BYTES, WORD_BYTES, CLASSES, BATCH = 800, 8, 10, 128
LIMIT_BYTES = 10**9


def generate(path: Path, rows: int) -> None:
    """Write texts of random words."""
    rng = np.random.default_rng(0)
    letters = rng.integers(ord("a"), ord("z") + 1, (5000, WORD_BYTES), np.uint8)
    letters[:, -1] = ord(" ")
    words = letters.view(np.uint64).ravel()
    with path.open("wb") as file:
        file.write(b"text,label\n")
        for start in range(0, rows, 10_000):
            texts = rng.choice(words, (min(10_000, rows - start), TEXT_BYTES // WORD_BYTES))
            file.write(b"".join(b"%b,c%d\n" % (text.tobytes(), i % CLASSES) for i, text in enumerate(texts)))


async def train(folder: Path, cid: str, steps: int) -> None:
    """Train from the dataset in the node directory `folder`, and print the throughput."""
    from hydra_node.host import Host
    from hydra_node.jobs import job
    from hydra_node.training.config.presets import digits_spec
    from hydra_node.training.engine.baseline import train_single

    preset = digits_spec(cid, seed=1, steps=steps, round_steps=steps, global_batch=BATCH, scale=1 / 255)
    changes = {"shape": [TEXT_BYTES], "model": {"family": "mlp", "hidden": [64]}, "validation_split": 0.1}
    spec = preset.model_validate(preset.model_dump(mode="json") | changes)
    async with Host.start(folder) as host:
        task = job.open_task(host.ipfs, spec)
        samples, validation = (await asyncio.to_thread(job.open_samples, host.ipfs, task)).split(spec)
        await asyncio.to_thread(job.pin_inputs, host.ipfs, spec)
        started = time.perf_counter()
        await asyncio.to_thread(train_single, task, samples, validation.head(BATCH))
        print(json.dumps({"samples_per_s": steps * BATCH / (time.perf_counter() - started)}))


def measure(case: str, rows: list[result.Row], *arguments: object) -> dict:
    """Run a Python module, append its resource use to `rows`, and return its last JSON line."""
    started = time.perf_counter()
    with subprocess.Popen([sys.executable, "-m", *map(str, arguments)], stdout=subprocess.PIPE) as process:
        lines = list(process.stdout or ())
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"{case} failed")
    rows += [
        result.row(case, "hydra", "peak_rss", "B", [usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)]),
        result.row(case, "hydra", "seconds", "s", [time.perf_counter() - started]),
        result.row(case, "hydra", "cpu_seconds", "s", [usage.ru_utime + usage.ru_stime]),
    ]
    return json.loads(lines[-1])


def main() -> None:
    if sys.argv[1:2] == ["--train"]:
        asyncio.run(train(Path(sys.argv[2]), sys.argv[3], int(sys.argv[4])))
        return
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=5_000_000)
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    rows: list[result.Row] = []
    with tempfile.TemporaryDirectory() as folder:
        generate(source := Path(folder, "texts.csv"), arguments.rows)
        made = measure("create", rows, "hydra_node", "dataset", "create", source, "--data-dir", folder, "--json")
        sizes = {"items": made["items"], "source_bytes": source.stat().st_size, "stored_bytes": made["bytes"]}
        trained = measure("train", rows, "benchmarks.large_dataset", "--train", folder, made["cid"], arguments.steps)
    rows.append(result.row("train", "hydra", "samples_per_s", "1/s", [trained["samples_per_s"]]))
    print(sizes)
    for row in rows:
        print(f"{row['case']:8}{row['metric']:15}{row['max']:15,.0f} {row['unit']}")
    result.write(arguments.json, "large_dataset", rows, ["pyarrow"], **sizes)
    if any(row["metric"] == "peak_rss" and row["max"] > LIMIT_BYTES for row in rows):
        raise SystemExit("peak memory exceeds 1 GB")


if __name__ == "__main__":
    main()
