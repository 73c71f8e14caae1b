from unittest.mock import MagicMock

import pytest

from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.protocol.campaigns.policy import InvalidPolicyError
from hydra_node.web import cache
from tests.support.computers import eventually


def test_only_a_document_that_may_still_arrive_is_read_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cache, "RETRY_DELAY", 0.0)
    documents = cache.DocumentCache(MagicMock())
    malformed = MagicMock(side_effect=InvalidPolicyError("it has no title"), __name__="read")
    missing = MagicMock(side_effect=ContentNotFoundError("no peer has it"), __name__="read")
    eventually(
        lambda: documents.load(malformed).error and documents.load(missing) and missing.call_count > 2, "retries"
    )
    documents.close()
    assert malformed.call_count == caplog.text.count("it has no title") == 1
