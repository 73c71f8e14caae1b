"""How long a tiny job takes on a hosted network, from its command to its export.

    python -m benchmarks.hosted [--jobs 3] [--json OUT]

A host and three volunteers are each behind a router, with 20 Mbit/s up and round trips of 50 ms; see
`harness.hosted_group`. One of the volunteers sponsors default jobs on a table of 178 rows. Their arithmetic takes under
a second, so this measures waiting. The same command with `--local` shows what starting and planning alone cost.
All computers share this machine's cores. It needs root.
"""

import argparse
import tempfile
import time
from pathlib import Path

from benchmarks.support import result
from benchmarks.support.result import Mode
from harness import hosted_group
from harness.hosted_group import COMMAND_SECONDS, Computer, Group, finish


def time_job(group: Group, out: str, *options: str) -> float:
    """Return the seconds until a job's model is exported, print when each stage began, and wait for its settlement."""
    began = time.monotonic()
    job = group.start_job(Computer.ANN, out, "--no-early-stopping", *options)  # so that all jobs do the same work
    stages: dict[str, float] = {}

    def is_exported() -> bool:
        for event in job.new_events():
            stages.setdefault(event.get("event", "log"), time.monotonic() - began)
        return "model" in stages

    job.wait_until_ready(is_exported, COMMAND_SECONDS)
    print(f"{out}:", ", ".join(f"{stage} {seconds:.1f}" for stage, seconds in stages.items()), flush=True)
    finish(job)
    return stages["model"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=3, help="paid jobs, one after the other")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    Mode.PAID.announce()
    with tempfile.TemporaryDirectory() as folder, hosted_group.group(Path(folder)) as group:
        began = time.monotonic()
        group.set_up()
        setting_up = time.monotonic() - began
        local = time_job(group, "local", "--local")
        # Each has another seed, because an equal request would find the first job.
        paid = [time_job(group, f"job-{number}", f"--seed={number + 1}") for number in range(options.jobs)]
    rows = [
        result.row("host and three members", "hydra", "seconds_to_set_up", "s", [setting_up]),
        result.row("tiny job", "local", "seconds_to_export", "s", [local]),
        result.row("tiny job", "hydra", "seconds_to_export", "s", paid),
    ]
    for row in rows:
        print(f"{row['case']}, {row['contender']}: {row['median']:.1f} s ({row['min']:.1f} to {row['max']:.1f})")
    result.write(options.json, "hosted", rows, mode=Mode.PAID)


if __name__ == "__main__":
    main()
