"""A model's folder in the cache of huggingface_hub is accepted, and what its card says about the license is kept."""

from pathlib import Path

import pytest
from huggingface_hub import constants
from huggingface_hub.utils._shared_blobs import shared_blob_path

from hydra_node.errors import HydraError
from hydra_node.models.huggingface.base_model import locate
from tests.support.systems import not_on_windows

pytestmark = not_on_windows("symbolic links for ordinary users")


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    """A snapshot whose weights link to their repository's blob, which links to the store of the whole cache."""
    cache = tmp_path / "hub"
    folder, blobs = cache / "models--a--b" / "snapshots" / "1234", cache / "models--a--b" / "blobs"
    shared = shared_blob_path(cache, 64 * "a")
    for each in (folder, blobs, shared.parent):
        each.mkdir(parents=True)
    shared.write_bytes(b"weights")
    (blobs / "1").symlink_to(shared)
    (blobs / "2").write_text("{}")
    (folder / "model.safetensors").symlink_to("../../blobs/1")
    (folder / "config.json").symlink_to("../../blobs/2")
    return folder


def test_a_snapshot_may_link_into_the_store_of_its_cache(snapshot: Path) -> None:
    assert locate(str(snapshot), print)[0] == snapshot


@pytest.mark.parametrize("private", ["token", "hub/version.txt", "hub/blobs/notes.txt", "hub/blobs/aa/notes.txt"])
def test_a_snapshot_may_link_to_no_other_file_near_its_cache(snapshot: Path, tmp_path: Path, private: str) -> None:
    (tmp_path / private).write_text("secret")
    (snapshot / "vocab.txt").symlink_to(tmp_path / private)
    with pytest.raises(HydraError, match="outside the model's folder"):
        locate(str(snapshot), print)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("license: mit", "mit"),
        ("license: [mit]", "mit"),
        ("license: [mit, cc-by-4.0]", "mit AND cc-by-4.0"),
        ("license: other", "other"),
        ("license: other\nlicense_name: qwen-research", "qwen-research"),
        ("license: other\nlicense_name: mit-and-cc-by-nc-4.0\nbase_model_license: mit", "mit"),
        ("license:", ""),
    ],
)
def test_the_license_of_a_base_model(snapshot: Path, header: str, expected: str) -> None:
    (snapshot / "README.md").write_text(f"---\n{header}\n---\n")
    assert locate(str(snapshot), print)[1]["model_license"] == expected


def test_without_the_internet_a_missing_model_is_not_called_misspelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(HydraError, match=r"does not have the model 'openai/whisper-tiny'.*connect it to the internet"):
        locate("openai/whisper-tiny", print)
