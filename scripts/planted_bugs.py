"""Test the invariant suite by fault injection: each planted bug must fail Forge's long random walk.

    python scripts/planted_bugs.py [CONTRACT]

Copies the contracts and tests to build/planted, breaks one line at a time, and runs the walk that visits every state.
Exits with status 1 if a bug is not detected.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PLANTED = ROOT / "build" / "planted"
NEVER_SEEN = "[FAIL: NeverSeen"
COPIED = ("contracts", "tests/forge", "foundry.toml")


@dataclass(frozen=True)
class Bug:
    """A line of a contract and its faulty replacement."""

    contract: str
    line: str
    broken: str


BUGS = (
    Bug("JobEscrow", "uint128(paid + amount));", "uint128(paid));"),
    Bug("JobEscrow", "account.refunded += uint128(amount);", ""),
    Bug("StakeManager", "account.thawing = 0;", ""),
    Bug("StakeManager", "account.thawing -= uint96(fromThawing);", ""),
    Bug("StakeManager", "_setTotal(role, totalStaked(role) - fromActive);", ""),
    Bug("SubmissionRegistry", "if (state == SubmissionState.Revealed) return;", ""),
    Bug("SubmissionRegistry", "entry.state = SubmissionState.Expired;", ""),
    Bug("QualityRounds", "escrow.release(jobId, remaining - leader.total);", ""),
    Bug(
        "TrainingRegistry",
        "if (total > before) escrow.reserve(jobId, total - before);",
        "escrow.reserve(jobId, total);",
    ),
    Bug("TrainingRegistry", "escrow.release(jobId, distributor.revoke(jobId));", "distributor.revoke(jobId);"),
    Bug("RewardsDistributor", "rewards.claimed = uint96(sum);", ""),
    Bug("DisputeManager", "_pay(disputeId, winner, bond + rest);", "_pay(disputeId, winner, bond);"),
    Bug("DisputeManager", "if (d.defender != address(0)) _pay(disputeId, d.defender, bond);", ""),
)


def main() -> int:
    prepare(None)
    if "[PASS]" not in walk():
        raise SystemExit("the walk fails without a planted bug; see: make invariants")
    missed = 0
    chosen = [bug for bug in BUGS if sys.argv[1:] in ([], [bug.contract])]
    for bug in chosen:
        prepare(bug)
        output = walk()
        # An accounting assertion must fail. It is not enough that the bug makes some state unreachable.
        detected = "panic: assertion failed" in output
        if not detected and "[PASS]" not in output and NEVER_SEEN not in output:
            sys.stderr.write(output)
            raise SystemExit(f"forge did not run the walk for {bug}")
        missed += not detected
        print(
            f"{'detected' if detected else 'MISSED  '}  {bug.contract}: {bug.line}  ->  {bug.broken or '(gone)'}",
            flush=True,
        )
    print(f"{len(chosen) - missed} of {len(chosen)} planted bugs detected")
    return 1 if missed else 0


def prepare(bug: Bug | None) -> None:
    """Copy the sources and apply the bug."""
    for name in COPIED:
        source, target = ROOT / name, PLANTED / name
        if source.is_dir():
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target)
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)
    modules = PLANTED / "node_modules"
    if not modules.is_symlink():
        modules.symlink_to(ROOT / "node_modules")
    if bug is None:
        return
    path = PLANTED / "contracts" / f"{bug.contract}.sol"
    text = path.read_text(encoding="utf-8")
    if text.count(bug.line) != 1:
        raise SystemExit(f"{bug.contract}.sol has {text.count(bug.line)} lines like {bug.line!r}: update BUGS")
    path.write_text(text.replace(bug.line, bug.broken), encoding="utf-8")


def walk() -> str:
    """Run the random walk and return Forge's output."""
    command = [
        sys.executable,
        str(ROOT / "scripts" / "forge.py"),
        "test",
        "--root",
        str(PLANTED),
        "--match-test",
        "reach",
    ]
    # Disabling the optimizer halves the compile time and does not affect the accounting.
    environment = {**os.environ, "FOUNDRY_OPTIMIZER": "false"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    return done.stdout + done.stderr


if __name__ == "__main__":
    sys.exit(main())
