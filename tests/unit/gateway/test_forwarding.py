"""Forwarding of a contributor's pay to its payout address."""

from unittest.mock import MagicMock

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Transfer
from hydra_node.gateway.data.relayer import Relayer


def test_pay_is_forwarded_although_someone_else_sent_the_permit_first() -> None:
    relayer, submission = MagicMock(), MagicMock(account="contributor", payout="payee", permit=bytes(65))
    token = relayer.client.token
    token.balance_of.return_value, token.nonces.return_value = 7, 0
    token.permit.side_effect = RevertedError.__new__(RevertedError)
    token.transfer_from.return_value.events = [MagicMock(spec=Transfer)]
    Relayer._forward(relayer, submission)
    assert token.transfer_from.call_args.args == ("contributor", "payee", 7)
