"""Comparison of the event projection with the contracts' view functions."""

from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, RoundSummary, projection_of
from hydra_node.protocol.campaigns.budget_queue import reveal_deadline


def assert_projection_matches_contracts(client: ChainClient) -> None:
    """Compare every job, campaign, submission, round, root and claim."""
    client.history.refresh()
    held = projection_of(client.history)
    assert held.jobs == {number: client.escrow.job(number) for number in range(1, client.escrow.job_count() + 1)}
    assert held.trainings == {number: client.training.terms(number) for number in held.trainings}
    assert held.campaigns == {number: client.submissions.terms(number) for number in held.campaigns}
    assert len(held.submissions) == sum(client.submissions.intake(number).submissions for number in held.campaigns)
    for number, known in held.submissions.items():
        actual = client.submissions.submission(number)
        assert (known.contributor, known.state) == (actual.contributor, actual.state)
        (commit,) = client.history.find(Committed, submission_id=number)
        assert reveal_deadline(client.history, commit) == actual.reveal_by
    for (job, owner), amount in held.claimed.items():
        assert client.escrow.claimed(job, owner) == amount
    _assert_rounds(client, held)


def _assert_rounds(client: ChainClient, held: Projection) -> None:
    for number in held.jobs:
        actual, ledger, result = (
            client.settlements.round(number),
            client.escrow.ledger(number),
            held.rewards.get(number),
        )
        assert held.rounds.get(number, RoundSummary()) == RoundSummary(actual.stage, actual.vote_id, actual.appeal_end)
        assert (ledger.root, ledger.total) == ((result.root, result.total) if result else (bytes(32), 0))
    for number, end in held.vote_ends.items():
        assert end == client.voting.vote(number).reveal_end
