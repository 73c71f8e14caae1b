import huggingface_hub
from huggingface_hub import constants

from hydra_node.models.huggingface import base_model


def test_a_model_is_fetched_with_timeouts_that_epoll_can_take(tmp_path, monkeypatch):
    seen = []

    def download(*_, **__):
        seen.append((constants.HF_HUB_ETAG_TIMEOUT, constants.HF_HUB_DOWNLOAD_TIMEOUT))
        return tmp_path

    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10**9)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 300)
    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    base_model._download("some/model", "", ["config.json"])
    assert seen == [(86_400, 300)]
