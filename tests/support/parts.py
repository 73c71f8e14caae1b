"""The parts of `make verify`. Run this file to list their names; it needs no installation.

A test file belongs to the suite that lists the closest of its parent directories, or the file itself. So no test runs
twice, and a new file needs no entry. If a part takes over 20 minutes on two cores, divide its suite further.
"""

from dataclasses import dataclass
from pathlib import PurePosixPath


@dataclass(frozen=True)
class Suite:
    """The slow tests below some `paths`, which are dealt out in turn to a number of `parts`.

    The tests of a file stay together, since they may share costly fixtures, unless the suite `splits_files`.
    """

    name: str
    paths: tuple[str, ...]
    parts: int = 1
    splits_files: bool = False

    @property
    def part_names(self) -> list[str]:
        if self.parts == 1:
            return [self.name]
        return [f"{self.name}-{number}" for number in range(1, self.parts + 1)]


SUITES = (
    Suite("contracts", ("tests/toolchain/test_contracts.py",), parts=2, splits_files=True),
    Suite("attacks", ("tests/attacks",), parts=3, splits_files=True),
    Suite("validators", ("tests/integration/validator", "tests/integration/protocol"), parts=2),
    Suite("trainers", ("tests/integration/trainer",)),
    Suite("sponsors", ("tests/integration/jobs",), parts=2),
    Suite("commands", ("tests/integration/cli",), parts=2),
    Suite("api", ("tests/integration/client", "tests/integration/swarm")),
    Suite("documents", ("tests/integration/docs",)),
    Suite("readme", ("tests/integration/docs/test_readme.py",)),
    Suite("finetune", ("tests/integration/finetune",), parts=2, splits_files=True),
    Suite("compute", ("tests/integration/compute",), parts=2, splits_files=True),
    Suite("chain", ("tests/integration/chain", "tests/integration/devnet")),
    Suite("hosting", ("tests/integration/hosting", "tests/attacks/test_host.py"), parts=3),
    Suite("network", ("tests/integration",)),
    Suite("dashboard", ("tests/browser",), parts=2),
    # Its two tabs, its trainer and its validator keep both cores busy.
    Suite("speech", ("tests/browser/dashboard/test_speech_story.py",)),
    Suite("gateway", ("tests/browser/gateway", "tests/integration/gateway", "tests/integration/dashboard"), parts=2),
    Suite("faults", ("tests/faults",)),
    Suite("scoring", ("tests/unit/validator/scoring",)),
    Suite("units", ("tests/unit",)),
    Suite("installed", ("tests/toolchain/test_installed.py",)),
    Suite("tools", ("tests/toolchain", "benchmarks/tests")),
    Suite("schedules", ("tests/sweeps",)),
)
PARTS = {name: suite for suite in SUITES for name in suite.part_names}
_SUITE_BY_PATH = {PurePosixPath(path): suite for suite in SUITES for path in suite.paths}


def suite_of(file: str) -> Suite | None:
    """Return the suite of a test file, given its path from the repository's root."""
    path = PurePosixPath(file)
    for candidate in (path, *path.parents):
        if candidate in _SUITE_BY_PATH:
            return _SUITE_BY_PATH[candidate]
    return None


if __name__ == "__main__":
    print(*PARTS)
