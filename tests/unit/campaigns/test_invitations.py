"""A refused invitation names only remedies that can work."""

from unittest.mock import Mock

import pytest

from hydra_node import HydraError
from hydra_node.campaigns import invitations
from tests.support.reviews import account


@pytest.mark.parametrize(("free", "can_invite_for_fewer"), [(0, False), (1, False), (2, True)])
def test_fewer_items_are_advised_only_if_each_person_can_get_one(
    free: int, can_invite_for_fewer: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invitations, "expire_overdue", Mock())
    monkeypatch.setattr(invitations, "free_items", Mock(return_value=free))
    with pytest.raises(HydraError, match="revoke unused invitations") as refusal:
        invitations.invite(Mock(), 1, [account(1), account(2)], max_items=5)
    assert ("fewer items" in str(refusal.value)) == can_invite_for_fewer
