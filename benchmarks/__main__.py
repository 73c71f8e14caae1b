"""Run the benchmarks and write their report.

    python -m benchmarks [NAME ...] [--list] [--results build] [--out build]

Without names, all benchmarks run, which takes several hours. The report also includes earlier results that are still in
the results directory. A benchmark is left out if its data is missing; `make data` downloads it. For
other options, run one by itself: `python -m benchmarks.NAME --help`.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks import report
from harness import data


@dataclass(frozen=True)
class Benchmark:
    """A module of this package, with the arguments of its published run.

    Attributes:
        name: The module's name.
        measures: What it measures, in one line.
        options: Arguments that precede the paths of the datasets.
        datasets: Names from `harness.data`, passed as the last arguments.
        reads: Names of the datasets that the module finds by itself.
    """

    name: str
    measures: str
    options: tuple[str, ...] = ()
    datasets: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()

    def missing_data(self) -> list[str]:
        """Return the names of the datasets that it needs and this machine lacks."""
        return [name for name in (*self.datasets, *self.reads) if data.find(name) is None]

    def result(self, directory: Path) -> Path:
        """Return the file in `directory` that holds its results."""
        return directory / f"bench-{self.name}.json"

    def run(self, directory: Path) -> bool:
        """Run it in a new process, write its results to `directory`, and return whether it succeeded."""
        paths = [str(data.find(name)) for name in self.datasets]
        arguments = ["--json", str(self.result(directory)), *self.options, *paths]
        finished = subprocess.run([sys.executable, "-m", f"benchmarks.{self.name}", *arguments], check=False)
        return finished.returncode == 0


BENCHMARKS = (
    Benchmark("allreduce", "all-reduce time against Gloo, torchft and hivemind"),
    Benchmark(
        "breadth",
        "the time and memory of each feature, with a usual input and one ten times as large",
        reads=(data.SUPPORT_REQUESTS, data.PHOTOS, data.READ_SENTENCES),
    ),
    Benchmark("recovery", "the pause after a trainer crashes, hangs or is cut off"),
    Benchmark("training", "one PyTorch loop under DDP, torchft, hivemind and Hydra"),
    Benchmark("audit_cost", "simulated work of validators, and what cheating earns"),
    Benchmark("hosted", "a tiny job on a hosted network behind home routers, from its command to its export"),
    Benchmark("long_campaign", "the memory, CPU time and closing time of a host that collects hours of speech"),
    Benchmark("classroom", "how a host's page copes when 30 or 300 phones submit at once"),
    Benchmark("growth", "what a click and a download cost as a collection grows tenfold"),
    Benchmark("organizer_page", "how long the organizer's page takes to show 36,000 clips"),
    Benchmark("verify", "the workers' share of the CPU time of `job verify` on Ray"),
    Benchmark(
        "poisoning",
        "what a lying trainer can do to a model",
        reads=(data.CENSUS, data.INTENTS, data.DIGIT_IMAGES, data.DIGIT_LABELS),
    ),
    Benchmark(
        "model_quality",
        "the accuracy of default jobs against scikit-learn",
        datasets=(data.CENSUS, data.SUPPORT_REQUESTS, data.PHOTOS),
    ),
    Benchmark(
        "corrections",
        "what correcting the most doubted drafts teaches, beside random ones",
        datasets=(data.FIELD_RECORDINGS,),
    ),
    Benchmark("intervals", "how often printed intervals and verdicts are true", datasets=(data.SUPPORT_REQUESTS,)),
    Benchmark("batch_sizing", "simulated step time under each batch policy"),
    Benchmark("batch_processes", "job time and pay of real trainers under each batch policy"),
    Benchmark("scale", "simulated swarms, DHTs and gas for up to 10,000 machines"),
    Benchmark("idle", "requests and start time of nodes on a public chain with 5,000 ended jobs"),
    Benchmark("decoding", "CPU time and stalls of the event loop under the worst inputs", options=("--repeats", "3")),
    Benchmark("home_links", "paid jobs in homes", reads=(data.SUPPORT_REQUESTS, data.PLAYS, data.READ_SENTENCES)),
    Benchmark(
        "finetune",
        "a paid fine-tune against plain transformers",
        options=("--model", "sentence-transformers/all-MiniLM-L6-v2", "--data"),
        datasets=(data.SUPPORT_REQUESTS,),
    ),
    Benchmark(
        "exact",
        "exact training against float32 torch",
        options=("--model", "sentence-transformers/all-MiniLM-L6-v2", "--data"),
        datasets=(data.SUPPORT_REQUESTS,),
    ),
    Benchmark("preferences", "DPO on preference pairs, against TRL", datasets=(data.HARMLESS_PAIRS,)),
    Benchmark("step_cost", "a trainer's CPU time around one step"),
    Benchmark("late_update", "what an update that is one step late costs", datasets=(data.MATH_PROBLEMS,)),
    Benchmark("gpu", "the launches and memory traffic of a LoRA gradient on a GPU", options=("--counts",)),
    Benchmark(
        "memory",
        "memory and time of LoRA on 1,024 tokens, against peft with gradient checkpointing",
        options=("--model", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    ),
    Benchmark(
        "large_model",
        "a dry run and a paid job on two layers of an 8B model",
        options=("--layers", "2"),
    ),
    Benchmark("short_job", "a whole local job of four steps, against PEFT", datasets=(data.MATH_PROBLEMS,)),
    Benchmark("weight_bits", "the loss with frozen weights in 8 or 4 bits, and in NF4", datasets=(data.MATH_PROBLEMS,)),
    Benchmark("gateway", "how much faster simulated phones make a gateway"),
    Benchmark("gateway_job", "one real browser beside a gateway, in a paid job", reads=(data.SUPPORT_REQUESTS,)),
    Benchmark("browser_speed", "gradients in Chromium against the CPU executor"),
    Benchmark(
        "campaigns",
        "who is accepted and paid for tables, texts and photos",
        datasets=(data.CENSUS, data.SUPPORT_REQUESTS, data.INTENTS, data.PHOTOS),
    ),
    Benchmark(
        "fair_model",
        "the accuracy of the weakest group after buying data from honest and cheating contributors",
        datasets=(data.CENSUS, data.SUPPORT_REQUESTS, data.INTENTS, data.PHOTOS),
    ),
    Benchmark("judges", "what honest and lazy judges of answers earn", datasets=(data.JUDGED_ANSWERS,)),
    Benchmark("speech", "the word error of new speakers after buying voices", datasets=(data.SPOKEN_DIGITS,)),
    Benchmark(
        "recognizer",
        "speech recognizers from one machine, against transformers and PEFT",
        options=("--clips", "120", "--plain-steps", "4"),
        datasets=(data.READ_SENTENCES,),
    ),
    Benchmark(
        "transcribe",
        "drafting a long recording, against transformers' pipeline",
        options=("--minutes", "10"),
        datasets=(data.READ_SENTENCES,),
    ),
    Benchmark("story", "a group's recognizers, from ELAN files and phones", datasets=(data.FIELD_RECORDINGS,)),
    Benchmark("recording_quality", "how many spoiled recordings are doubted", datasets=(data.READ_SENTENCES,)),
    Benchmark("crowd", "how much sooner 16 laptops reach the loss of one", datasets=(data.READ_SENTENCES,)),
    Benchmark("data_quality", "anomaly detection in tables", options=("--data",), datasets=(data.ANOMALIES,)),
    Benchmark("hate_speech", "what moderation misses, and what it flags falsely", datasets=(data.TWEETS,)),
)


def run_all(benchmarks: Sequence[Benchmark], directory: Path) -> list[str]:
    """Run the benchmarks whose data is present, and return the names of those that failed."""
    failed = []
    for benchmark in benchmarks:
        missing = benchmark.missing_data()
        if missing:
            print(f"{benchmark.name}: left out, for lack of {', '.join(missing)}; run: make data")
            continue
        print(f"{benchmark.name}: {benchmark.measures}", flush=True)
        if not benchmark.run(directory):
            failed.append(benchmark.name)
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="benchmarks to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the benchmarks and exit")
    parser.add_argument("--results", type=Path, default=Path("build"), help="directory of the JSON results")
    parser.add_argument("--out", type=Path, default=Path("build"), help="directory of the page and its plot")
    options = parser.parse_args()
    if options.list:
        for benchmark in BENCHMARKS:
            print(f"{benchmark.name:19}{benchmark.measures}")
        return

    by_name = {benchmark.name: benchmark for benchmark in BENCHMARKS}
    for name in options.names:
        if name not in by_name:
            parser.error(f"there is no benchmark {name}; see --list")
    failed = run_all([by_name[name] for name in options.names or by_name], options.results)

    results = [benchmark.result(options.results) for benchmark in BENCHMARKS]
    page = report.write([path for path in results if path.exists()], options.out)
    print(f"wrote {page}")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
