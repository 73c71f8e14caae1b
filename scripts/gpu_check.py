"""Build, check and time everything on a machine with a GPU, within ten minutes.

    python -m scripts.gpu_check [STAGE ...] [--device D] [--out FOLDER]
    python -m scripts.gpu_check pack [--lean]

    doctor      what `hydra-node doctor` finds about the arithmetic, the sandbox and the card
    bits        the card's own tests, the test vectors, random graphs and ten architectures, against the CPU
    sanitizer   the four tools of NVIDIA's compute-sanitizer, on the test vectors and a few random graphs
    job         a paid job on a local chain, with trainers on the card and on the CPU, replayed in full on the CPU
    benchmark   `benchmarks.gpu`

Without a stage, all run. The first four run together, after `build` has compiled the CPU's kernels. The benchmark
then has the machine to itself. Each stage writes FOLDER/STAGE.log.

`pack` writes build/gpu-kit, for a machine that has only Python 3.12 and no network. There, run
`. gpu-kit/activate` first.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil

ROOT = Path(__file__).resolve().parents[1]
CHECKS = ("doctor", "bits", "sanitizer", "job")
STAGES = (*CHECKS, "benchmark")
LIMITS = {"build": 150, "doctor": 180, "bits": 240, "sanitizer": 240, "job": 270, "benchmark": 420}
"""The seconds after which each stage is stopped, unless the time for all stages runs out first."""
SANITIZERS = ("memcheck", "racecheck", "initcheck", "synccheck")
_GRACE_SECONDS = 5
_EXCERPT_LINES = 12
_EXCERPT_WIDTH = 200

Command = list[str]


class Verdict(NamedTuple):
    """How a stage has ended. `problem` is empty if it has passed."""

    stage: str
    seconds: float
    problem: str = ""


def commands_of(stage: str, options: argparse.Namespace) -> list[Command]:
    """Return the commands of a stage, which run at the same time."""
    python = [sys.executable, "-m"]
    check = [*python, "tests.support.exact.card_checks", options.device]
    match stage:
        case "bits":
            # Each graph compiles for seconds, and each process for architectures first imports transformers.
            many, few = options.processes, max(1, options.processes // 3)
            graphs = [[*check, f"graphs:{first}:{options.graphs}:{many}"] for first in range(min(many, options.graphs))]
            architectures = [[*check, f"architectures:{first}:{options.architectures}:{few}"] for first in range(few)]
            return [[*check, "card", "vectors"], *architectures, *graphs]
        case "sanitizer":
            tool = shutil.which("compute-sanitizer") or "/usr/local/cuda/bin/compute-sanitizer"
            work = [*check, "vectors", f"graphs:0:{options.sanitized_graphs}:1"]
            return [[tool, "--tool", each, "--error-exitcode", "1", *work] for each in SANITIZERS]
        case "job":
            return [[*python, "tests.support.exact.card_job", options.device]]
        case "benchmark":
            chosen = ["--cases", *options.cases] if options.cases else []
            chosen += ["--contenders", *options.contenders] if options.contenders else []
            report = str(options.out.absolute() / "benchmark.json")
            return [[*python, "benchmarks.gpu", "--device", options.device, "--json", report, *chosen]]
    return [[*check, stage]]


def run_stage(stage: str, commands: Sequence[Command], log: Path, limit: float) -> Verdict:
    """Run commands at the same time, with their output in one `log`, and kill them after `limit` seconds."""
    log.write_bytes(b"")
    if limit <= 0:
        return Verdict(stage, 0, "no time was left; run it by itself")
    started = time.monotonic()
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    if stage != "benchmark":  # many processes share the cores
        environment |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    processes = []
    try:
        with log.open("ab") as output:
            for command in commands:
                processes.append(subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output))
        failed = sum(bool(each.wait(started + limit - time.monotonic())) for each in processes)
        problem = f"{failed} of {len(processes)} processes failed" if failed else ""
    except subprocess.TimeoutExpired:
        problem = f"stopped after {limit:.0f} s; see --limit"
    except FileNotFoundError as error:
        problem = f"{error.filename} is missing; put it on the PATH"
    finally:
        with ThreadPoolExecutor(len(commands)) as pool:
            list(pool.map(_kill_with_descendants, processes))
    return Verdict(stage, time.monotonic() - started, problem)


def _kill_with_descendants(process: subprocess.Popen) -> None:
    if process.poll() is None:
        root = psutil.Process(process.pid)
        family = [root, *root.children(recursive=True)]
        root.send_signal(signal.SIGINT)  # so that it prints where it was, and a job its participants' logs
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_GRACE_SECONDS)
        for member in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                member.kill()
    process.wait()


def excerpt(verdict: Verdict, log: Path) -> list[str]:
    """Return the lines of a stage's log that are worth showing: its results, or its failures and its end."""
    lines = [line[:_EXCERPT_WIDTH] for line in log.read_text(encoding="utf-8", errors="replace").splitlines()]
    if verdict.stage == "benchmark":
        return [line for line in lines if " ms (" in line or "hydra / " in line or "failed: " in line] or lines[-3:]
    if verdict.problem:
        failures = [line for line in lines if line.startswith("FAILED")][:_EXCERPT_LINES]
        return failures + [line for line in lines[-_EXCERPT_LINES:] if line not in failures]
    if verdict.stage in ("doctor", "job"):
        return lines[-4:]
    return [f"{sum(line.startswith('ok ') for line in lines)} ok", *(line for line in lines if "SUMMARY" in line)]


def run_stages(stages: Sequence[str], options: argparse.Namespace) -> list[Verdict]:
    """Run the stages, print the gist of each when it ends, and return their verdicts."""
    deadline = time.monotonic() + options.seconds
    limits = LIMITS | dict(options.limit)

    def run(stage: str) -> Verdict:
        log = options.out / f"{stage}.log"
        verdict = run_stage(stage, commands_of(stage, options), log, min(limits[stage], deadline - time.monotonic()))
        print("\n  ".join([f"{stage}: {verdict.problem or 'passed'}", *excerpt(verdict, log)]), flush=True)
        return verdict

    verdicts = []
    if checks := [stage for stage in CHECKS if stage in stages]:
        verdicts.append(run("build"))
        with ThreadPoolExecutor(len(checks)) as pool:
            verdicts += pool.map(run, checks)
    if "benchmark" in stages:
        verdicts.append(run("benchmark"))
    return verdicts


def _limit(text: str) -> tuple[str, int]:
    stage, _, seconds = text.partition("=")
    if stage not in LIMITS or not seconds.isdigit():
        raise argparse.ArgumentTypeError(f"expected a stage and its seconds, such as job=400, but got {text}")
    return stage, int(seconds)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", metavar="STAGE", help="or pack")
    parser.add_argument("--device", default="cuda:0", help="cuda:N, opencl:N, or cpu to try the script itself")
    parser.add_argument("--out", type=Path, default=Path("build/gpu-check"), help="the folder for the logs")
    parser.add_argument("--seconds", type=int, default=570, help="the limit for all stages together")
    parser.add_argument("--limit", type=_limit, action="append", default=[], metavar="STAGE=SECONDS")
    parser.add_argument("--graphs", type=int, default=200, help="random graphs in bits")
    parser.add_argument("--architectures", type=int, default=10, help="architectures in bits")
    parser.add_argument("--sanitized-graphs", type=int, default=6, help="random graphs in sanitizer")
    parser.add_argument("--processes", type=int, default=max(1, (os.cpu_count() or 1) // 2), help="for the graphs")
    parser.add_argument("--cases", nargs="+", help="of the benchmark")
    parser.add_argument("--contenders", nargs="+", help="of the benchmark")
    parser.add_argument("--lean", action="store_true", help="pack without the wheels for doctor and job")
    options = parser.parse_args(arguments)
    if options.stages != ["pack"] and not set(options.stages) <= set(STAGES):
        parser.error(f"choose pack, or stages from: {', '.join(STAGES)}")
    if options.processes < 1:
        parser.error("--processes must be at least 1")
    is_cuda = options.device.startswith("cuda")
    if "sanitizer" in options.stages and not is_cuda:
        parser.error("compute-sanitizer needs a CUDA device, such as --device cuda:0")
    options.stages = options.stages or [stage for stage in STAGES if is_cuda or stage != "sanitizer"]
    return options


def main() -> None:
    options = parse(sys.argv[1:])
    if options.stages == ["pack"]:
        from scripts import gpu_kit

        kit = ROOT / "build" / "gpu-kit"
        size = gpu_kit.pack(kit, kit.with_name("gpu-kit-cache"), lean=options.lean)
        print(f"wrote {kit}, {size / 1e6:.1f} MB")
        return
    options.out.mkdir(parents=True, exist_ok=True)
    verdicts = run_stages(options.stages, options)
    print(f"\n{options.device}, with logs in {options.out}")
    for stage, seconds, problem in verdicts:
        print(f"{stage:10}{seconds:5.0f} s  {f'FAILED: {problem}' if problem else 'passed'}")
    sys.exit(any(verdict.problem for verdict in verdicts))


if __name__ == "__main__":
    main()
