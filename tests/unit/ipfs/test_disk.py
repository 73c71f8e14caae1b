"""Atomic file replacement and creation."""

from pathlib import Path

import pytest

from hydra_node.ipfs.atomic_files import atomic_create, atomic_write
from hydra_node.ipfs.errors import StorageError
from tests.support.systems import not_on_windows


def test_a_failed_write_leaves_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "checkpoint"
    path.write_bytes(b"whole")
    with pytest.raises(ValueError, match="damaged"), atomic_write(path) as file:
        file.write(b"ha")
        raise ValueError("damaged")
    assert path.read_bytes() == b"whole"
    assert list(tmp_path.iterdir()) == [path]


def test_successful_write_replaces_the_file(tmp_path: Path) -> None:
    path = tmp_path / "checkpoint"
    for content in (b"old", b"new"):
        with atomic_write(path) as file:
            file.write(content)
        assert path.read_bytes() == content
    assert list(tmp_path.iterdir()) == [path]


def test_failed_atomic_create_leaves_no_files(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="damaged"), atomic_create(tmp_path / "photos") as fresh:
        (fresh / "below").mkdir(parents=True)
        (fresh / "below" / "half").write_bytes(b"ha")
        raise ValueError("damaged")
    assert list(tmp_path.iterdir()) == []


def test_atomic_create_publishes_on_success(tmp_path: Path) -> None:
    with atomic_create(tmp_path / "photos") as fresh:
        fresh.mkdir()
        assert not (tmp_path / "photos").exists()
    assert list(tmp_path.iterdir()) == [tmp_path / "photos"]


@not_on_windows("symbolic links for ordinary users")
def test_atomic_create_rejects_existing_target_or_missing_parent(tmp_path: Path) -> None:
    (tmp_path / "taken").symlink_to("nowhere")
    with pytest.raises(StorageError, match="exists"), atomic_create(tmp_path / "taken"):
        pytest.fail("begun")
    with pytest.raises(FileNotFoundError), atomic_create(tmp_path / "missing" / "photos"):
        pytest.fail("begun")


def test_atomic_create_preserves_a_concurrently_created_target(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="exists"), atomic_create(tmp_path / "notes") as fresh:
        fresh.write_bytes(b"new")
        (tmp_path / "notes").write_bytes(b"somebody else's")
    assert (tmp_path / "notes").read_bytes() == b"somebody else's"
    assert list(tmp_path.iterdir()) == [tmp_path / "notes"]
