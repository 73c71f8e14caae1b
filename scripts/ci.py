"""Select the long test suites that a change affects, and record full runs.

    python scripts/ci.py all        print every suite
    python scripts/ci.py affected   print the suites affected since the commit in .ci/last-full-run
    python scripts/ci.py verify     run everything with a fresh seed and record the commit (`make verify`)

Uses only the standard library, because it runs before anything is installed.
"""

import argparse
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RECORD = ".ci/last-full-run"
FULL_SCHEDULES = 18_000
"""The `collective` suite and the gate simulate another 2,000."""

PACKAGE_SUITES = {
    "batching": "trainer training",
    "campaigns": "attacks commands dashboard docs gateway kubo validator",
    "chain": "chain commands devnet trainer validator",
    "collective": "collective schedules trainer training validator",
    "commands": "commands dashboard docs kubo",
    "console": "commands dashboard docs kubo validator",
    "daemon": "commands dashboard demo docs gateway kubo trainer validator",
    "dashboard": "dashboard docs",
    "datasets": "commands docs kubo validator",
    "demo": "demo",
    "devnet": "chain commands demo devnet docs",
    "gateway": "gateway",
    "inference": "validator",
    "jobs": "commands docs kubo trainer validator",
    "p2p": "collective kubo p2p trainer training",
    "storage": "commands kubo p2p storage validator",
    "testing": "collective schedules trainer validator",
    "trainer": "attacks commands docs kubo trainer",
    "training": "docs trainer training validator",
}
"""For each package of `hydra_node`, its own suite and those of its closest consumers."""

ALWAYS = frozenset({"finetune"})
"""Suites that run for every change, because they use every package."""

ALL = ALWAYS | frozenset(" ".join(PACKAGE_SUITES.values()).split()) | {"contracts"}

RULES = (
    (r"(contracts|node/hydra_node/chain/artifacts)/.*", "attacks chain contracts demo trainer validator"),
    (r"tests/(contracts|forge)/.*|foundry\.toml|scripts/(coverage|forge|planted_bugs|slither)\.py", "contracts"),
    (r"node/hydra_node/commands/demo\.py", "demo"),
    (r"node/hydra_node/commands/gateway\.py", "commands gateway"),
    (r"node/hydra_node/devnet/embedded/.*", "chain contracts devnet"),
    *((rf"node/hydra_node/{package}/.*", suites) for package, suites in PACKAGE_SUITES.items()),
    (r"validator/.*", "attacks dashboard docs kubo validator"),
    (r"tests/attacks/.*", "attacks"),
    (r"tests/unit/collective/(conftest|test_many_schedules)\.py", "collective schedules"),
    *((rf"tests/(unit|integration|faults|browser)/{suite}/.*", suite) for suite in ALL),
    (r"benchmarks/.*", "collective commands p2p"),
    (r"examples/.*", "commands training validator"),
    (r"docs/(tutorials|how-to)/.*", "docs"),
    # The gate covers these completely.
    (rf"tests/(unit|integration)/(\w+/.*|test_\w+\.py)|docs/.*|[^/]*\.md|mkdocs\.yml|\.importlinter|{RECORD}", ""),
)
"""Path patterns and their suites. The first match applies; a path that matches none selects every suite."""


def suites_for(paths: Iterable[str]) -> set[str]:
    """Return the suites affected by changes to `paths`, which are relative to the repository root."""
    selected = set(ALWAYS)
    for path in paths:
        selected.update(next((suites.split() for pattern, suites in RULES if re.fullmatch(pattern, path)), ALL))
    return selected


def changed_paths(root: Path, commit: str) -> set[str]:
    """Return the paths that differ from `commit`, including uncommitted files and both sides of renames."""
    tracked = _git(root, "diff", "--name-only", "--no-renames", "-z", commit, "--")
    untracked = _git(root, "ls-files", "--others", "--exclude-standard", "-z")
    return set((tracked + untracked).split("\0")) - {"", RECORD}


def affected_suites(root: Path) -> set[str]:
    """Return the suites affected since the last full run, or all of them if that commit is unknown."""
    try:
        commit = (root / RECORD).read_text(encoding="utf-8").strip()
        if not re.fullmatch(r"[0-9a-f]{40,64}", commit):
            raise ValueError(f"{RECORD} does not contain a commit hash")
        return suites_for(changed_paths(root, commit))
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        print(f"selecting all suites, because the last full run is unknown: {error}", file=sys.stderr)
        return set(ALL)


def verify(root: Path, seed: int) -> int:
    """Run every tier and return the exit status. A run that passes on an unmodified commit is recorded."""
    commit = _clean_commit(root)
    stages = (
        ("test",),
        ("demo", "CHAIN=embedded"),
        ("demo", "CHAIN=ganache"),
        ("test-long", f"SCHEDULES={FULL_SCHEDULES}", f"SUITES={' '.join(sorted(ALL))}"),
    )
    print(f"verify: seed {seed}", flush=True)
    for stage in stages:
        started = time.monotonic()
        status = subprocess.run(["make", *stage, f"SEED={seed}"], cwd=root, check=False).returncode
        print(f"verify: make {' '.join(stage[:2])} took {time.monotonic() - started:.0f} s", flush=True)
        if status:
            print(f"verify: FAILED; replay with: make verify SEED={seed}")
            return status
    if commit is not None and commit == _clean_commit(root):
        (root / RECORD).write_text(f"{commit}\n", encoding="utf-8")
        print(f"verify: passed with seed {seed}; commit {RECORD} so that CI starts from this run")
    else:
        print(f"verify: passed with seed {seed}; not recorded, because the tree is not an unmodified commit")
    return 0


def _clean_commit(root: Path) -> str | None:
    if not (root / ".git").exists() or changed_paths(root, "HEAD"):
        return None
    return _git(root, "rev-parse", "HEAD").strip()


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True).stdout


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=("all", "affected", "verify"))
    parser.add_argument("--seed", type=int, default=2 + secrets.randbelow(10**6), help="for verify; default: random")
    options = parser.parse_args()
    if options.command == "verify":
        return verify(ROOT, options.seed)
    print(*sorted(ALL if options.command == "all" else affected_suites(ROOT)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
