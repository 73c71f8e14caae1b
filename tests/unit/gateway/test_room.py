"""Nobody can use up a collection for the others, and what is left out frees its room."""

import pytest

from hydra_node.collection.index import final_index
from hydra_node.collection.review.submissions import Review
from hydra_node.gateway.people.offers import Offers, count_answers
from hydra_node.gateway.people.room import largest_share, open_places
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.protocol.campaigns.prompt_assignment import ANSWERED
from tests.support.collections import create, give, offer, want


@pytest.mark.parametrize(("people", "share"), [(1, 2000), (2, 1000), (5, 400), (30, 100), (300, 100)])
def test_one_person_leaves_room_for_the_others(people, share):
    assert largest_share(1000, people) == share


def test_unconfirmed_names_take_no_room_from_confirmed_people_and_little_from_one_another():
    names = {f"eve {number}" for number in range(50)}
    assert open_places(100, dict.fromkeys(names, 100) | {"bola": 7}, names, "ada") == 93
    assert open_places(100, {"eve": 100, "ben": 3}, {"eve", "ben"}, "ben") == 87
    assert open_places(100, {"eve": 100}, {"eve"}, "eve") == 0


def test_a_dropped_or_withdrawn_item_frees_its_room_for_others_but_counts_for_its_giver(tmp_path):
    collection = create(tmp_path)
    want(collection, 4)
    with PeopleStore.opened(tmp_path / "people.sqlite") as book:
        eve, ada = book.join("Eve", 1, 9), book.join("Ada", 1, 9)
        book.set_state([eve, ada], PersonState.CONFIRMED)
        offers = Offers(book, final_index)
        for text in "abcd":
            give(collection, text, eve.account)
        assert offers.room(collection, ada.account) == 0

        collection.withdraw([1])
        review = Review(final_index(collection))
        review.drop(review.submissions()[0].number)
        assert (offers.room(collection, ada.account), offers.room(collection, eve.account)) == (2, 0)


def test_nobody_is_offered_a_retired_sentence_or_one_that_they_have_read(tmp_path):
    collection = create(tmp_path, prompted=("text",))
    offer(collection, "a", "b", "c", "d")
    collection.change_prompts(retired=[3])
    for text, person in [("a", "ada"), ("b", "bola"), ("b", "chidi"), ("c", "ada")]:
        give(collection, text, person)
    collection.withdraw([4])
    assert list(count_answers(collection, "ada", 4)) == [ANSWERED, 2, 0, ANSWERED]
