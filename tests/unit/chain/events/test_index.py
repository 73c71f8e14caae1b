"""Indexed queries and folds agree with a walk through all events, whatever reorgs and other threads do."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.bindings.events import TrainerJoined, TrainerLeft
from hydra_node.chain.events.index import EventIndex, Fold
from tests.support.events import FakeHistory, make_event

KINDS = (TrainerJoined, TrainerLeft)
COLLECT: Fold[tuple[ContractEvent, ...]] = Fold(KINDS, (), lambda state, new: (*state, *new))

additions = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(1, 2)), max_size=5)


@given(st.lists(st.tuples(st.integers(0, 3), additions, st.integers(0, 40), st.booleans()), max_size=25))
@settings(max_examples=60, deadline=None)
def test_queries_follow_reorgs(polls: list[tuple[int, list[tuple[type[JobEvent], int]], int, bool]]) -> None:
    index = EventIndex()
    chain: list[JobEvent] = []
    for fork, (depth, added, stop, final) in enumerate(polls):
        del chain[max(0, len(chain) - depth) :]
        first = max(0, len(chain) - 1)  # a refresh also repeats blocks that have not changed
        for kind, job_id in added:
            chain.append(make_event(kind, block=len(chain), block_hash=bytes([fork]), job_id=job_id))
        final_block = len(chain) - 3
        index.replace_from(first, chain[first:], final_block)

        visible = [each for each in chain if each.job_id == 1 and (not final or each.block <= final_block)]
        joins = [each for each in visible if isinstance(each, TrainerJoined)]
        assert index.all() == chain
        assert index.find(TrainerJoined, final=final, job_id=1) == joins
        assert index.fold(COLLECT, final=final, job_id=1) == tuple(visible)

        before = make_event(ContractEvent, block=stop)
        earlier = tuple(each for each in visible if each.block < stop)
        last_join = next((each for each in reversed(joins) if each.block < stop), None)
        assert index.fold(COLLECT, before=before, final=final, job_id=1) == earlier
        assert index.latest(TrainerJoined, before=before, final=final, job_id=1) == last_join


def test_threads_and_a_short_reorg_fold_each_event_once() -> None:
    folded: list[ContractEvent] = []

    def count(total: int, new: Sequence[ContractEvent]) -> int:
        folded.extend(new)
        return total + len(new)

    rule = Fold(KINDS, 0, count)
    history = FakeHistory()
    with ThreadPoolExecutor(4) as threads:
        for total in range(1, 51):
            history.emit(TrainerJoined)
            assert set(threads.map(history.fold, [rule] * 4)) == {total}
    history.replace_from(48, [make_event(TrainerLeft, block=48)], 0)
    assert history.fold(rule) == 48
    assert len(folded) == 51
