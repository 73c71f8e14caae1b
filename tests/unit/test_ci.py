"""CI runs the long suites that a change affects, all of them when in doubt, and tolerates no unexpected skip."""

import subprocess
from pathlib import Path

import pytest

from scripts import ci
from tests.support.paths import ROOT

SOURCE = "node/hydra_node/p2p/identity.py"


def git(root: Path, *arguments: str) -> str:
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    return subprocess.check_output(["git", *settings, *arguments], cwd=root, text=True)


def write(path: Path, text: str = "changed\n") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A repository whose only commit is recorded as verified, and whose tests fail with seed 13."""
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    write(tmp_path / SOURCE, "original\n")
    write(tmp_path / "Makefile", "demo test:\ntest-long:\n\t@test $(SEED) != 13\n")
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-qm", "first")
    write(tmp_path / ci.RECORD, git(tmp_path, "rev-parse", "HEAD"))
    return tmp_path


def test_changes_accumulate_until_the_next_full_run(repository: Path) -> None:
    assert ci.affected_suites(repository) == {"finetune"}
    write(repository / SOURCE)
    git(repository, "commit", "-qam", "second")
    write(repository / "validator/untracked.py")
    assert {"p2p", "validator"} <= ci.affected_suites(repository) <= ci.ALL - {"contracts"}


def test_a_moved_file_affects_the_package_that_it_left(repository: Path) -> None:
    git(repository, "mv", SOURCE, "NOTES.md")
    assert "p2p" in ci.affected_suites(repository)


@pytest.mark.parametrize("record", [None, "", "HEAD", "0" * 40])
def test_everything_runs_without_a_usable_record(repository: Path, record: str | None) -> None:
    (repository / ci.RECORD).unlink()
    if record is not None:
        write(repository / ci.RECORD, record)
    assert ci.affected_suites(repository) == ci.ALL


@pytest.mark.parametrize(
    "path",
    ["Makefile", "constraints.txt", "node/hydra_node/new/a.py", "tests/support/paths.py", "tests/unit/conftest.py"],
)
def test_everything_runs_for_shared_and_unknown_files(path: str) -> None:
    assert ci.suites_for([path]) == ci.ALL


def test_rules_name_existing_suites_and_packages_select_their_own() -> None:
    assert {suite for _, suites in ci.RULES for suite in suites.split()} == ci.ALL
    assert {suite for suite in ci.ALL if not list(ROOT.glob(f"tests/*/{suite}"))} == {
        "attacks",
        "contracts",
        "schedules",
    }
    for package in ci.ALL & ci.PACKAGE_SUITES.keys():
        assert package in ci.suites_for([f"node/hydra_node/{package}/a.py"])


def test_only_a_passing_run_of_an_unmodified_commit_is_recorded(
    repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record = repository / ci.RECORD
    record.unlink()
    assert ci.verify(repository, 13) != 0 and not record.exists()
    assert "make verify SEED=13" in capsys.readouterr().out
    write(repository / SOURCE)
    assert ci.verify(repository, 7) == 0 and not record.exists()
    git(repository, "commit", "-qam", "second")
    assert ci.verify(repository, 7) == 0 and record.read_text() == git(repository, "rev-parse", "HEAD")


@pytest.mark.parametrize(("expected", "passes"), [(None, True), ("IPv6|GPU", True), ("IPv6", False), ("", False)])
@pytest.mark.parametrize(
    "skip",
    [
        "def test_a(): pytest.skip('no GPU')",
        "@pytest.mark.skip(reason='no GPU')\ndef test_a(): ...",
        "pytest.skip('no GPU', allow_module_level=True)",
    ],
    ids=["call", "marker", "module"],
)
def test_an_unexpected_skip_fails(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, skip: str, expected: str | None, passes: bool
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("HYDRA_EXPECTED_SKIPS", raising=False)
    if expected is not None:
        monkeypatch.setenv("HYDRA_EXPECTED_SKIPS", expected)
    pytester.makepyfile(test_skipped=f"import pytest\n{skip}", test_passing="def test_b(): ...")
    result = pytester.runpytest("-p", "tests.support.tiers", "-p", "no:unraisableexception")
    assert (result.ret == 0) == passes
    assert ("unexpected skip" in result.stdout.str()) != passes


def test_a_slow_test_outside_every_suite_is_rejected(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    write(pytester.path / "tests/unit/new/test_orphan.py", "import pytest\n@pytest.mark.slow\ndef test_a(): ...")
    result = pytester.runpytest("-p", "tests.support.tiers", "-m", "not slow")
    assert result.ret != 0 and "in no long suite" in result.stderr.str()
