"""A dataset on the Hugging Face Hub is read like a folder. The Hub is a mock on this machine."""

import hashlib
import io
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from huggingface_hub import constants, hf_api

from hydra_node.datasets.errors import InvalidDataError, MissingSplitError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from tests.support.ipfs.datasets import picture

COMMIT = "a" * 40


class Hub(ThreadingHTTPServer):
    """Serves the one dataset ann/pets, with the `files` and the `configs` that a test sets."""

    files: dict[str, bytes]
    configs: list[dict[str, Any]]
    requests: list[str]


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self) -> bytes:
        hub, path = self.server, unquote(urlsplit(self.path).path)
        hub.requests.append(path)
        siblings = [{"rfilename": name} for name in ("README.md", *hub.files)]
        info = {"id": "ann/pets", "sha": COMMIT, "siblings": siblings, "cardData": {"configs": hub.configs}}
        pages = {f"/datasets/ann/pets/resolve/{COMMIT}/{name}": data for name, data in hub.files.items()}
        body = (pages | {"/api/datasets/ann/pets": json.dumps(info).encode()}).get(path, b"")
        self.send_response(200 if body else 404)
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with Hub(("127.0.0.1", 0), Handler) as server:
        server.files, server.configs, server.requests = {}, [], []
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(hf_api.api, "endpoint", url)
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.chdir(tmp_path)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def labels_in(name: str, **options: Any) -> list[str]:
    with open_table(name, ReadOptions(**options), print, publishes=True) as table:
        columns = table.infer_columns(keep_unused=True)
        return [columns["label"].names[row["label"]] for _, row in table.rows(columns)]


def parquet(columns: dict[str, Any], features: dict[str, Any]) -> bytes:
    table = pa.table(columns, metadata={"huggingface": json.dumps({"info": {"features": features}})})
    pq.write_table(table, file := io.BytesIO())
    return file.getvalue()


def test_without_configs_the_files_names_give_splits_and_classes(hub: Hub) -> None:
    hub.files = {f"{each}/a.png": picture("red") for each in ("train/cat", "train/dog", "test/eel", "test/fox")}
    assert labels_in("ann/pets") == ["cat", "dog"]
    assert labels_in("ann/pets", split="test") == ["eel", "fox"]


def test_only_the_chosen_config_and_split_are_downloaded(hub: Hub) -> None:
    for language, names in (("en", ["cat", "dog"]), ("sw", ["paka", "mbwa"])):
        features = {"label": {"_type": "ClassLabel", "names": names}}
        hub.files[f"{language}/a-0.parquet"] = parquet({"text": ["meow", "woof"], "label": [0, 1]}, features)
        hub.files[f"{language}/b-0.parquet"] = parquet({"text": ["grr", "purr"], "label": [1, 0]}, features)
        files = [{"split": "train", "path": f"{language}/a-*"}, {"split": "test", "path": [f"{language}/b-*"]}]
        hub.configs.append({"config_name": language, "data_files": files})
    assert labels_in("ann/pets:sw") == ["paka", "mbwa"]
    assert {each.partition(COMMIT)[2] for each in hub.requests} == {"", "/sw/a-0.parquet"}
    assert labels_in("ann/pets:en", split="all") == ["cat", "dog", "dog", "cat"]
    with pytest.raises(MissingSplitError, match="train or test or all"):
        labels_in("ann/pets:en", split="dev")
    with pytest.raises(InvalidDataError, match=r"CONFIG with one of.*en.*sw"):
        labels_in("ann/pets")
    hub.configs[0]["default"] = True
    assert labels_in("ann/pets", split="test") == ["dog", "cat"]


@pytest.mark.parametrize("through", ["cell", "card", "name"])
def test_a_dataset_cannot_name_a_local_file(hub: Hub, tmp_path: Path, through: str) -> None:
    (private := tmp_path / "private.png").write_bytes(picture("red"))
    cells = pa.array([{"path": str(private)}] * 2, pa.struct({"bytes": pa.binary(), "path": pa.string()}))
    name = "../train.parquet" if through == "name" else "train.parquet"
    hub.files = {name: parquet({"image": cells, "label": ["a", "b"]}, {"image": {"_type": "Image"}})}
    hub.configs = [{"config_name": "default", "data_files": str(private)}] if through == "card" else []
    with pytest.raises(InvalidDataError, match={"cell": "private.png", "card": "no data", "name": "named"}[through]):
        labels_in("ann/pets")


def test_a_mistake_in_a_local_path_is_not_sent_to_the_hub(hub: Hub) -> None:
    Path("data").mkdir()
    for name in ("data/trian", "dtaa/train.csv"):
        with pytest.raises(InvalidDataError, match="does not exist"):
            labels_in(name)
    assert not hub.requests
    with pytest.raises(InvalidDataError, match="no local path, and loading it from the Hugging Face Hub failed"):
        labels_in("ann/pest")
