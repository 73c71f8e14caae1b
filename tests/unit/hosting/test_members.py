"""Who gets into a hosted network."""

from pathlib import Path

import pytest

from hydra_node.chain.rpc.greeting import Refusal
from hydra_node.errors import HydraError
from hydra_node.hosting.members import MEMBER_CREDITS, HostService, MemberBook
from hydra_node.networks.membership import is_valid_name

OWN, CLASS, LATER = b"o" * 16, b"c" * 16, b"l" * 16


def apply(book: MemberBook, secret: bytes, wallet: int, name: str = "ann") -> MemberBook | Refusal:
    return book.admit(secret, name, bytes([wallet]) * 32, f"0x{wallet:040x}")


def admitted(book: MemberBook, secret: bytes, wallet: int, name: str = "ann") -> MemberBook:
    outcome = apply(book, secret, wallet, name)
    assert isinstance(outcome, MemberBook)
    return outcome


def test_an_invitation_admits_as_many_wallets_as_it_has_uses() -> None:
    book = admitted(admitted(MemberBook().invite(CLASS, 2), CLASS, 1), CLASS, 2, "ANN")
    wei = MEMBER_CREDITS * 10**18
    assert [(each.name, each.welcome_wei) for each in book.members] == [("ann", wei), ("ANN-2", wei)]
    assert apply(book, CLASS, 3) is Refusal.USED_INVITATION
    assert apply(book, b"", 3) is apply(book, LATER, 3) is Refusal.INVALID_INVITATION


def test_the_first_code_of_the_group_is_code_1_and_no_name_changes_later() -> None:
    book = MemberBook().invite(b"own", 1, is_for_owner=True).invite(CLASS, 2).invite(LATER, 2, name="Class 5")
    assert book.revoke(2).invite(b"last", 1).invitation_names() == {2: "Code 1", 3: "Class 5", 4: "Code 3"}


def test_a_member_can_join_again_with_any_link_and_uses_up_nothing() -> None:
    book = admitted(MemberBook().invite(CLASS, 1), CLASS, 1).revoke(1).invite(LATER, 1)
    assert apply(book, CLASS, 1) == apply(book, LATER, 1) == book


def test_a_removed_member_cannot_return_with_its_link_even_in_a_new_wallet() -> None:
    book = admitted(admitted(MemberBook().invite(CLASS, 30), CLASS, 1, "eve"), CLASS, 2)
    page_pass = book.invitations[0].page_pass
    assert book.with_page_pass(page_pass) and not book.with_page_pass("") and not book.with_page_pass("\ud800")

    book = book.remove("Eve")
    assert [each.name for each in book.current] == ["ann"]
    assert apply(book, CLASS, 1) is Refusal.REMOVED
    assert apply(book, CLASS, 3) is Refusal.INVALID_INVITATION
    assert not book.with_page_pass(page_pass)
    assert [each.name for each in admitted(book.invite(LATER, 1), LATER, 1, "eve").current] == ["ann", "eve"]


def test_everybody_but_the_owner_waits_to_be_confirmed_also_after_a_removal() -> None:
    book = admitted(MemberBook().invite(OWN, 1, is_for_owner=True), OWN, 1, "teacher").invite(CLASS, 5)
    book = admitted(admitted(book, CLASS, 2, "eve"), CLASS, 3).add_service(HostService.PAGE, b"p", "0xp", 0)
    assert [each.name for each in book.waiting] == ["eve", "ann"]
    assert [each.name for each in admitted(book.confirm("Eve"), CLASS, 2, "eve").waiting] == ["ann"]
    assert book.allow("eve", may_sponsor=False).waiting == book.waiting
    assert book.allow("eve", may_sponsor=True).allow("eve", may_sponsor=False) == book.confirm("eve")

    removed = book.confirm("eve", "ann").remove("eve")
    with pytest.raises(HydraError, match="has been removed"):
        removed.confirm("eve")
    returned = admitted(removed.invite(LATER, 1), LATER, 2, "eve")
    assert [each.name for each in returned.merged(book.confirm("eve")).waiting] == ["eve"]
    assert not book.merged(book.confirm("eve", "ann")).waiting and not book.confirm("eve", "ann").merged(book).waiting


def test_the_members_of_an_earlier_release_are_confirmed(tmp_path: Path) -> None:
    file = tmp_path / "members.json"
    admitted(MemberBook().invite(CLASS, 1), CLASS, 1).save(file)
    assert MemberBook.load(file).waiting
    file.write_text(file.read_text().replace(',"is_confirmed":false', ""))
    assert MemberBook.load(file).named("ann").is_confirmed


def test_only_the_owner_may_sponsor_until_it_allows_a_member_and_a_removal_ends_that() -> None:
    book = admitted(MemberBook().invite(OWN, 1, is_for_owner=True), OWN, 1, "teacher")
    book = admitted(book.invite(CLASS, 5), CLASS, 2, "eve")
    assert book.owner == book.named("teacher")
    assert [each.may_sponsor for each in book.members] == [True, False]

    book = book.allow("Eve", may_sponsor=True)
    assert book.named("eve").may_sponsor and not book.allow("eve", may_sponsor=False).named("eve").may_sponsor
    book = book.remove("eve")
    with pytest.raises(HydraError, match="has been removed"):
        book.allow("eve", may_sponsor=True)
    assert not admitted(book.invite(LATER, 1), LATER, 2, "eve").named("eve").may_sponsor


def test_an_account_has_one_key_and_the_services_keep_their_names() -> None:
    book = admitted(MemberBook().invite(CLASS, 5), CLASS, 1, "Validator")
    assert book.admit(CLASS, "twin", b"k" * 32, book.members[0].account) is Refusal.INVALID_INVITATION
    book = book.add_service(HostService.VALIDATOR, b"v" * 32, "0xv", 1)
    assert [each.name for each in book.members] == ["Validator-2", "validator"]
    with pytest.raises(HydraError, match="a part of the host"):
        book.remove("validator")


@pytest.mark.parametrize("twin", ["Zoë  Lee", "Zoe\u0308 Lee", "Zoë Lee\u3164", "Zoë\u034f Lee", "\uff3aoë Lee"])
def test_a_name_that_looks_like_a_taken_one_gets_a_number(twin: str) -> None:
    book = admitted(admitted(MemberBook().invite(CLASS, 5), CLASS, 1, "Zoë Lee"), CLASS, 2, twin)
    assert is_valid_name(twin) and book.members[1].name.endswith("-2")


def test_a_book_survives_its_file_and_damage_is_named(tmp_path: Path) -> None:
    book = admitted(MemberBook().invite(CLASS, 5), CLASS, 1, "Zoë")
    book.save(tmp_path / "members.json")
    assert MemberBook.load(tmp_path / "members.json") == book
    (tmp_path / "members.json").write_bytes(b"{")
    with pytest.raises(HydraError, match="restore it from a backup"):
        MemberBook.load(tmp_path / "members.json")


def test_names_may_be_in_any_script_but_cannot_fake_an_address_or_control_a_terminal() -> None:
    assert all(map(is_valid_name, ["Zoë", "李明", "अनुराधा", "O'Neil-2"]))
    assert not any(map(is_valid_name, ["", " ann", "-w", "0xAb", "a\x1b[2J", "a\u202eb", "a\nb", "a" * 33, "$(x)"]))
