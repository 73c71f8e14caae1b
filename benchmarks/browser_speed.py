"""Gradients in a browser against the CPU executor: `python -m benchmarks.browser_speed [--models ...] [--json PATH]`.

Both compute the same micro-batch of random samples on one thread, in alternating turns, and must give the same digest.
Speeds are per CPU second; the browser's includes all of its processes and decoding the samples. `speed_ratio`
is browser over native. The browser runs on the same processor as the executor: no phone is measured.
`memory` is the peak resident memory of the tab's process, from the download to the last gradient, on Linux.

With `--speech ARCHIVE`, it plans a Whisper job for the archive's folder `train` instead, and computes one real clip
in each bucket, in a tab with one thread and then with four. `cost` is the CPU seconds for a second of sound, in which
each bucket counts as often as the job uses it, with its padding and its windows of 30 seconds.
"""

import argparse
import contextlib
import re
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np
import psutil

from benchmarks.support import result
from harness import recognizers
from harness.browser_engine import Brand, BrowserEngine, browser_engine
from harness.browser_jobs import MODELS, cnn_program, pretrained_program, random_samples
from harness.offline import offline_ipfs
from harness.planning import plan_request
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.columns import with_role
from hydra_node.gateway.compute.download import Download, prepare_download
from hydra_node.gateway.compute.image import MAX_THREADS
from hydra_node.gateway.protocol import result_digest
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.recipe import SMALL_SPEECH_MODEL

MODE = result.Mode.LOCAL
NAMES = ("cnn", *MODELS)
Figure = tuple[str, str, str, list[float]]
"""A contender, a metric, its unit, and the measured values."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.browser_speed")
    parser.add_argument("--models", nargs="+", choices=NAMES, default=NAMES)
    parser.add_argument("--speech", type=Path, metavar="ARCHIVE", help="measure a speech job, in place of --models")
    parser.add_argument("--browser", choices=[brand.name.lower() for brand in Brand], default="chromium")
    parser.add_argument("--turns", type=int, default=5, help="timed batches of each contender")
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    options = parser.parse_args()
    MODE.announce()
    rows: list[result.Row] = []
    brand = Brand[options.browser.upper()]
    if brand.executable is None:
        print(brand.absence)
        result.write(options.json, "browser_speed", rows, absent={"browser": brand.absence}, mode=MODE)
        return
    for name in ["whisper"] if options.speech else options.models:
        with tempfile.TemporaryDirectory() as folder, browser_engine(brand) as engine:
            if options.speech:
                figures = _measure_speech(engine, options.speech, Path(folder), options.turns)
            else:
                figures = _measure(engine, _program(name, Path(folder)), options.turns)
            for measured in figures:
                rows.append(result.row(name, *measured))
                print("{case:12}{contender:9}{metric:16}{median:12.4g} {unit}".format(**rows[-1]), flush=True)
    result.write(options.json, "browser_speed", rows, ("numba",), mode=MODE)


def _program(name: str, folder: Path) -> Program:
    if name in MODELS:
        return pretrained_program(folder, MODELS[name])
    return cnn_program(folder, (28, 28))


def _measure(engine: BrowserEngine, program: Program, turns: int) -> Iterator[Figure]:
    download = prepare_download(program)
    engine.load(download, cores=1)
    model = FlatModel.of(program)
    manifest = program.manifest
    samples = random_samples(program, manifest.buckets[-1].rows, np.random.default_rng(1), shortest=manifest.max_length)
    (batch,) = program.micro_batches(samples)
    _compare(engine, model, batch)
    browser, native = [], []
    for _ in range(turns):
        browser.append(batch.samples / _seconds(lambda: _browser_seconds(engine), lambda: engine.call("run", 1)))
        native.append(batch.samples / _seconds(time.process_time, lambda: model.micro_gradient(batch)))
    yield "browser", "speed", "samples/s", browser
    yield "native", "speed", "samples/s", native
    yield "browser", "speed_ratio", "", [ours / theirs for ours, theirs in zip(browser, native, strict=True)]
    yield from _sizes(engine, download)


def _measure_speech(engine: BrowserEngine, archive: Path, folder: Path, turns: int) -> Iterator[Figure]:
    recordings = recognizers.unpack(archive, folder / "data") / "train"
    ipfs = offline_ipfs(folder)
    spec = plan_request(ipfs, model=SMALL_SPEECH_MODEL, data=str(recordings)).spec
    program = open_program(ipfs, spec)
    download = prepare_download(program)
    model = FlatModel.of(program)
    training, _ = open_samples(ipfs, program).split(spec)
    uses = Counter[int]()
    examples = {}
    for samples in training.batches(spec.global_batch):
        for batch in program.micro_batches(samples):
            uses[batch.bucket] += 1
            examples[batch.bucket] = batch
    data = sharded.open_dataset(ipfs, Cid.parse(spec.provenance.dataset))
    [column] = with_role(data.columns, "input")
    clip_seconds = np.mean([len(row[column.name]) for row in data]) / audio.SAMPLE_RATE

    engine.load(download, cores=1)
    browser, native = np.zeros(turns), np.zeros(turns)
    for bucket, batch in examples.items():
        _compare(engine, model, batch)
        weight = uses[bucket] / uses.total() / clip_seconds
        for turn in range(turns):
            browser[turn] += weight * _seconds(lambda: _browser_seconds(engine), lambda: engine.call("run", 1))
            native[turn] += weight * _seconds(time.process_time, partial(model.micro_gradient, batch))
    yield "browser", "cost", "CPU s/s", browser.tolist()
    yield "native", "cost", "CPU s/s", native.tolist()
    yield "browser", "speed_ratio", "", (native / browser).tolist()
    yield "browser", "clip", "s", [clip_seconds]
    yield "browser", "upload", "MB/clip", [4 * spec.parameters / 1e6]
    yield from _sizes(engine, download)

    engine.load(download, cores=MAX_THREADS)
    for batch in examples.values():
        _compare(engine, model, batch)
    yield "browser", "exact_threads", "", [engine.call("threads")]


def _compare(engine: BrowserEngine, model: FlatModel, batch: MicroBatch) -> None:
    if engine.digest(model.parameters, batch) != result_digest(model.micro_gradient(batch)):
        raise SystemExit("the browser and the CPU executor computed different gradients")


def _sizes(engine: BrowserEngine, download: Download) -> Iterator[Figure]:
    yield "browser", "download", "MB", [download.summary.download_bytes / 1e6]
    if psutil.LINUX:
        yield "browser", "memory", "MB", [_peak_tab_bytes(engine) / 1e6]
    yield "browser", "memory_estimate", "MB", [download.summary.memory_bytes / 1e6]


def _seconds(clock: Callable[[], float], work: Callable[[], object]) -> float:
    started = clock()
    work()
    return clock() - started


def _peak_tab_bytes(engine: BrowserEngine) -> int:
    """Return the peak of the largest of the browser's child processes, which is the page's."""
    _, *children = engine.processes()
    kibibytes = []
    for process in children:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            status = Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")
            kibibytes += re.findall(r"VmHWM:\s*(\d+)", status)
    return 1024 * max(map(int, kibibytes))


def _browser_seconds(engine: BrowserEngine) -> float:
    total = 0.0
    for process in engine.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


if __name__ == "__main__":
    main()
