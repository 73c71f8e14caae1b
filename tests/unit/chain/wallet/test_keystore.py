import json
import logging
import pickle
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from eth_account import Account
from eth_account.messages import encode_defunct

from hydra_node.chain.wallet.keystore import (
    InvalidWalletError,
    Kdf,
    Wallet,
    WalletExistsError,
    WalletNotFoundError,
    WalletStore,
    WrongPasswordError,
)
from hydra_node.errors import HydraError
from tests.support.systems import has_mode

KEY = "4c0883a69102937d6231471b5dbb6204fe5129617082792ae468d01a3f362318"
ADDRESS = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"
PASSWORD = "correct horse battery"


@pytest.fixture
def store(tmp_path: Path) -> WalletStore:
    return WalletStore(tmp_path / "keystore", kdf=Kdf.LIGHT)


def format_with_locals(error: BaseException) -> str:
    """Format the whole exception chain with locals, as a debugger or rich traceback would."""
    return "".join(traceback.TracebackException.from_exception(error, capture_locals=True).format()) + repr(error)


def shows_key(text: str) -> bool:
    raw = bytes.fromhex(KEY)
    return any(form in text for form in (KEY, KEY.upper(), repr(raw), repr(raw)[2:-1], str(int(KEY, 16))))


def test_a_stored_wallet_opens_with_its_password_and_signs(store: WalletStore) -> None:
    made = store.new("ada", PASSWORD)
    opened = store.load("ada", PASSWORD)
    assert opened == made and opened.name == "ada"
    message = opened.sign_message("hello")
    assert Account.recover_message(encode_defunct(text="hello"), signature=message) == made.address


def test_keystore_format_is_standard(store: WalletStore, tmp_path: Path) -> None:
    wallet = store.import_key("ada", KEY, PASSWORD)
    assert wallet.address == ADDRESS
    keystore = json.loads((tmp_path / "keystore" / "ada.json").read_text(encoding="utf-8"))
    assert keystore["version"] == 3
    assert Account.decrypt(keystore, PASSWORD).hex().removeprefix("0x") == KEY


def test_a_keystore_of_another_wallet_opens(store: WalletStore, tmp_path: Path) -> None:
    (tmp_path / "keystore").mkdir()
    foreign = Account.encrypt(KEY, PASSWORD, kdf="scrypt", iterations=2)
    (tmp_path / "keystore" / "geth.json").write_text(json.dumps(foreign))
    assert store.load("geth", PASSWORD).address == ADDRESS


def test_a_keystore_of_another_program_is_imported_with_its_password(store: WalletStore, tmp_path: Path) -> None:
    file = tmp_path / "UTC--2026-01-01--geth"
    file.write_text(json.dumps(Account.encrypt(KEY, PASSWORD, kdf="pbkdf2", iterations=1000)))
    assert store.import_keystore("geth", file, PASSWORD).address == ADDRESS
    assert store.load("geth", PASSWORD).address == ADDRESS
    with pytest.raises(WrongPasswordError, match="geth"):
        store.import_keystore("other", file, "wrong")


def test_only_the_owner_can_read_the_files(store: WalletStore, tmp_path: Path) -> None:
    store.new("ada", PASSWORD)
    assert has_mode(tmp_path / "keystore" / "ada.json", 0o600)
    assert has_mode(tmp_path / "keystore", 0o700)


def test_wrong_password_error_leaks_no_secret(store: WalletStore) -> None:
    store.import_key("ada", KEY, PASSWORD)
    with pytest.raises(WrongPasswordError, match=r"wrong password for .*ada\.json") as caught:
        store.load("ada", "wrong" + "-guess")
    said = format_with_locals(caught.value)
    assert "wrong-guess" not in said
    assert not shows_key(said)


def test_wallet_repr_hides_the_key(caplog: pytest.LogCaptureFixture) -> None:
    wallet = Wallet.from_key(KEY)
    with caplog.at_level(logging.DEBUG):
        logging.getLogger("test").debug("%s %r %s", wallet, wallet, [wallet])
        wallet.sign_message(b"x")
    for text in (repr(wallet), str(wallet), f"{wallet}", caplog.text):
        assert ADDRESS in text or text is caplog.text
        assert not shows_key(text)


def test_a_failed_signature_does_not_show_the_key() -> None:
    wallet = Wallet.from_key(KEY)
    with pytest.raises(HydraError, match="the transaction cannot be") as caught:
        wallet.sign_transaction({"nonce": "not a number", "chainId": 1})
    assert not shows_key(format_with_locals(caught.value))


@pytest.mark.parametrize("how", ["from_key", "import_key"])
def test_invalid_key_is_rejected_without_leaking(store: WalletStore, how: str) -> None:
    truncated = KEY[:-2]
    with pytest.raises(InvalidWalletError, match="not a private key") as caught:
        if how == "from_key":
            Wallet.from_key(truncated)
        else:
            store.import_key("ada", truncated, PASSWORD)
    own_frames = "".join(str(frame.locals) for frame in frames_below_this_test(caught.value))
    assert truncated not in own_frames
    assert PASSWORD not in own_frames


def frames_below_this_test(error: BaseException) -> list[traceback.FrameSummary]:
    stack = traceback.TracebackException.from_exception(error, capture_locals=True).stack
    return [frame for frame in stack if not frame.filename.endswith("test_keystore.py")]


def test_a_wallet_is_never_overwritten(store: WalletStore) -> None:
    first = store.new("ada", PASSWORD)
    with pytest.raises(WalletExistsError):
        store.new("ada", PASSWORD)
    with pytest.raises(WalletExistsError):
        store.import_key("ada", KEY, PASSWORD)
    assert store.load("ada", PASSWORD) == first


def test_one_concurrent_creation_succeeds(store: WalletStore) -> None:
    def make(_: int) -> str | None:
        try:
            return store.new("ada", PASSWORD).address
        except WalletExistsError:
            return None

    with ThreadPoolExecutor(8) as pool:
        (made,) = [address for address in pool.map(make, range(8)) if address]
    assert store.load("ada", PASSWORD).address == made


def test_missing_wallet_raises(store: WalletStore) -> None:
    with pytest.raises(WalletNotFoundError, match="'nobody'"):
        store.load("nobody", PASSWORD)
    with pytest.raises(WalletNotFoundError):
        store.require("nobody")


@pytest.mark.parametrize("name", ["", "../ada", "a/b", ".hidden", "a" * 65, "ada\n"])
def test_names_cannot_leave_the_directory(store: WalletStore, name: str) -> None:
    with pytest.raises(InvalidWalletError, match="not a valid wallet name"):
        store.new(name, PASSWORD)


@pytest.mark.parametrize("content", [b"", b"{}", b"[1]", b'{"version": 3}', b"\xff" * 10, b"x" * 100_000])
def test_corrupt_keystore_raises(store: WalletStore, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "keystore").mkdir()
    (tmp_path / "keystore" / "ada.json").write_bytes(content)
    with pytest.raises(InvalidWalletError):
        store.load("ada", PASSWORD)
    assert store.list() == []


def test_wallets_are_listed_without_their_passwords(store: WalletStore) -> None:
    made = {name: store.new(name, PASSWORD).address for name in ("bob", "ada")}
    assert [(entry.name, entry.address) for entry in store.list()] == sorted(made.items())
    assert store.require("ada").address == made["ada"]


def test_a_wallet_cannot_be_pickled() -> None:
    with pytest.raises(TypeError, match="holds a private key"):
        pickle.dumps(Wallet.create())
