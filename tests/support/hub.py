"""Models from the Hugging Face Hub, for tests that need real weights."""

import pytest

from hydra_node.system.hub_timeouts import limit_hub_timeouts


def require_model(name: str) -> None:
    """Skip the test unless the model can be downloaded."""
    import huggingface_hub

    try:
        limit_hub_timeouts()
        huggingface_hub.hf_hub_download(name, "config.json")
    except OSError as error:
        pytest.skip(f"the model hub is unreachable: {error}")
