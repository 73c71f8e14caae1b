"""Who counts as gone: the silent, but not those who had no reason to speak."""

from types import SimpleNamespace

from hydra_node.collective.membership.failure_detector import FailureDetector
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.record import View

VIEW = View(2, ("leader", "newcomer"), (1, 2))


def silent_for(seconds: int) -> tuple[FailureDetector, SimpleNamespace]:
    context = SimpleNamespace(options=Options(), me="newcomer", down=set())
    presence = FailureDetector(context)
    presence.enter(VIEW, 0.0)
    for half in range(2 * seconds + 1):
        presence.time(half / 2)
    return presence, context


def test_a_silent_member_is_missed() -> None:
    presence, context = silent_for(10)
    assert presence.watch(VIEW, 10.0)
    assert context.down == {"leader"}


def test_silence_before_one_had_a_vote_says_nothing() -> None:
    presence, context = silent_for(10)
    presence.begin(10.0)
    assert not presence.watch(VIEW, 10.0)
    assert not context.down


def test_one_that_was_cut_off_for_long_is_missed_as_soon_the_next_time() -> None:
    presence, context = silent_for(10)
    presence.watch(VIEW, 10.0)
    for half in range(20, 31):
        presence.time(half / 2)
        presence.heard("leader", half / 2)
        presence.note_run(VIEW, "leader", 1)
    assert not context.down
    for half in range(31, 35):
        presence.time(half / 2)
    assert presence.watch(VIEW, 17.0) and context.down == {"leader"}


def test_one_that_joined_again_is_missed_as_soon_as_anybody() -> None:
    presence, context = silent_for(0)
    presence.enter(View(3, ("newcomer",), (2,)), 1.0)
    for half in range(2, 18):
        presence.time(half / 2)
        if half % 6 == 0:
            presence.heard("leader", half / 2)
    presence.enter(View(4, ("newcomer", "leader"), (2, 3)), 9.0)
    for half in range(18, 23):
        presence.time(half / 2)
        presence.heard("leader", half / 2)
    for half in range(23, 26):
        assert not presence.watch(VIEW, 12.0)
        presence.time(half / 2)
    assert presence.watch(VIEW, 12.5) and context.down == {"leader"}
