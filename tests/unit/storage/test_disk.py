"""A file that is written anew keeps its old content until the new one is whole."""

from pathlib import Path

import pytest

from hydra_node.storage.disk import appearing, replacing
from hydra_node.storage.errors import UnreadableFileError


def test_a_failed_write_leaves_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "archive.car"
    path.write_bytes(b"whole")
    with pytest.raises(ValueError, match="damaged"), replacing(path) as file:
        file.write(b"ha")
        raise ValueError("damaged")
    assert path.read_bytes() == b"whole"
    assert list(tmp_path.iterdir()) == [path]


def test_a_good_write_takes_its_place(tmp_path: Path) -> None:
    path = tmp_path / "archive.car"
    for content in (b"old", b"new"):
        with replacing(path) as file:
            file.write(content)
        assert path.read_bytes() == content
    assert list(tmp_path.iterdir()) == [path]


def test_a_device_is_written_to_and_not_replaced() -> None:
    with pytest.raises(OSError, match="No space left"), replacing(Path("/dev/full")) as device:
        device.write(b"x" * 100_000)
    assert not Path("/dev/full").is_file()


def test_what_fails_half_way_leaves_nothing(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="damaged"), appearing(tmp_path / "photos") as fresh:
        (fresh / "below").mkdir(parents=True)
        (fresh / "below" / "half").write_bytes(b"ha")
        raise ValueError("damaged")
    assert list(tmp_path.iterdir()) == []


def test_what_goes_well_appears_whole(tmp_path: Path) -> None:
    with appearing(tmp_path / "photos") as fresh:
        fresh.mkdir()
        assert not (tmp_path / "photos").exists()
    assert list(tmp_path.iterdir()) == [tmp_path / "photos"]


def test_nothing_is_begun_for_a_place_that_is_taken_or_missing(tmp_path: Path) -> None:
    (tmp_path / "taken").symlink_to("nowhere")
    with pytest.raises(UnreadableFileError, match="exists"), appearing(tmp_path / "taken"):
        pytest.fail("begun")
    with pytest.raises(FileNotFoundError), appearing(tmp_path / "missing" / "photos"):
        pytest.fail("begun")


def test_what_takes_the_place_meanwhile_is_kept(tmp_path: Path) -> None:
    with pytest.raises(UnreadableFileError, match="exists"), appearing(tmp_path / "notes") as fresh:
        fresh.write_bytes(b"new")
        (tmp_path / "notes").write_bytes(b"somebody else's")
    assert (tmp_path / "notes").read_bytes() == b"somebody else's"
    assert list(tmp_path.iterdir()) == [tmp_path / "notes"]
