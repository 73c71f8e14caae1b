"""The demo empties its own folder only, and two demos never share one."""

from pathlib import Path

import pytest

from examples.demo import workspace
from tests.support.systems import not_on_windows


@not_on_windows("symbolic links for ordinary users")
def test_clear_deletes_only_the_previous_run(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    (tmp_path / "demo").mkdir()
    (tmp_path / "demo" / "thesis.txt").write_text("years of work")
    with workspace.locked(report) as folder:
        (folder / "logs").mkdir()
        (folder / "logs" / "chain.log").write_text("old")
        (folder / "link").symlink_to(tmp_path / "demo")
    with workspace.locked(report) as folder:
        assert [path.name for path in folder.iterdir()] == [workspace.MARKER]
    assert (tmp_path / "demo" / "thesis.txt").read_text(encoding="utf-8") == "years of work"


def test_foreign_directory_is_rejected(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    workspace.path_for(report).mkdir()
    (workspace.path_for(report) / "thesis.txt").write_text("years of work")
    with pytest.raises(workspace.WorkspaceError, match="was not created by the demo"), workspace.locked(report):
        pass
    assert (workspace.path_for(report) / "thesis.txt").exists()


def test_each_report_has_its_own_workspace(tmp_path: Path) -> None:
    assert workspace.path_for(tmp_path / "a.json") != workspace.path_for(tmp_path / "b.json")


def test_concurrent_demo_is_rejected(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    with workspace.locked(report) as folder:
        (folder / "in use").touch()
        with pytest.raises(workspace.WorkspaceError, match="another demo"), workspace.locked(report):
            pass
        assert (folder / "in use").exists()


def test_report_path_must_not_be_a_directory(tmp_path: Path) -> None:
    with pytest.raises(workspace.WorkspaceError, match="is a directory"), workspace.locked(tmp_path):
        pass
    assert list(tmp_path.iterdir()) == []


def test_a_report_replaces_only_an_earlier_report(tmp_path: Path) -> None:
    data = tmp_path / "tickets.json"
    data.write_text("years of work")
    with pytest.raises(workspace.WorkspaceError, match="was not created by the demo"):
        workspace.require_replaceable(data, data)
    assert list(tmp_path.iterdir()) == [data]

    report = tmp_path / "report.json"
    for _ in range(2):
        with workspace.locked(report):
            report.write_text("{}")


@not_on_windows("file modes")
def test_other_users_cannot_read_the_copies_of_the_data(tmp_path: Path) -> None:
    with workspace.locked(tmp_path / "report.json") as folder:
        assert folder.stat().st_mode & 0o077 == 0
