"""CLI commands against a running devnet, in text and JSON mode."""

import json
import socket
import subprocess
import sys
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_digits

from examples.demo.cluster import with_keys
from hydra_node import Client, Config
from hydra_node.chain.abi.artifacts import names
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.actions import open_job
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.devnet.network import DevnetStatus
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.session import config
from tests.support.chain.committee import JOB, skip_time
from tests.support.commands import Command, client_of, run_in, save, stored_digits
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

Balances = Callable[[], tuple[int, int]]
DATASET = "bafyreiepcdjchzpfvsajpm4jiw5f6arhth52ojpxj2onzyzsqttzbqu5t4"


def last_line(text: str) -> dict[str, Any]:
    value = json.loads(text.strip().splitlines()[-1])
    assert isinstance(value, dict)
    return value


def test_stake_unstake_and_balance_agree(hydra: Command) -> None:
    before = last_line(hydra("balance", "--json").stdout)
    staked = last_line(hydra("stake", "100 HYDRA", "--json", "--yes").stdout)
    assert staked["amount_wei"] == 100 * 10**18
    after = last_line(hydra("balance", "--json").stdout)
    assert before["tokens_wei"] - after["tokens_wei"] == 100 * 10**18
    assert after["stake_wei"]["trainer"] - before["stake_wei"]["trainer"] == 100 * 10**18
    leaving = last_line(hydra("unstake", "40 HYDRA", "--json").stdout)
    assert leaving["amount_wei"] == 40 * 10**18
    assert last_line(hydra("balance", "--json").stdout)["unbonding_wei"]["trainer"] == 40 * 10**18


def running_devnet(home: Path) -> DevnetStatus:
    status = Client(Config(home=home)).devnet.status()
    assert status is not None
    return status


def test_devnet_up_is_idempotent_and_lists_every_contract(home: Path, hydra: Command) -> None:
    first = running_devnet(home)
    again = hydra("devnet", "up", "--port", "0", "--json")
    assert again.returncode == 0, again.stderr
    (shown,) = [event for event in map(json.loads, again.stdout.splitlines()) if event["event"] == "up"]
    assert shown["contracts"] == first.contracts
    assert set(shown["contracts"]) == set(names()) - {"Factory", "DrandBeacon", "Forwarder"}


def test_devnet_up_warns_if_another_chain_is_configured(hydra: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HYDRA_RPC", "https://rpc.example/secret")
    shown = hydra("devnet", "up", "--port", "0").stdout
    assert "not this devnet" in shown
    assert "secret" not in shown


def test_running_devnet_rejects_another_port(hydra: Command) -> None:
    assert_error(hydra("devnet", "up", "--port", "1"), "127.0.0.1", "devnet down")


def test_lists_are_initially_empty(hydra: Command) -> None:
    assert last_line(hydra("job", "list", "--json").stdout) == {"event": "jobs", "items": []}
    assert last_line(hydra("data", "status", "--json").stdout) == {"event": "submissions", "items": []}


def assert_error(done: Any, *words: str) -> None:
    """Assert exit status 2, one line on stderr that contains all `words`, and at most a data summary on stdout."""
    assert done.returncode == 2, (done.returncode, done.stdout, done.stderr)
    lines = [line for line in done.stderr.splitlines() if line.strip() and not line.endswith(" so far)")]
    assert len(lines) == 1, done.stderr
    for word in words:
        assert word in lines[0], lines[0]
    assert all(line.startswith(("read ", "  '")) for line in done.stdout.splitlines()), done.stdout


@pytest.mark.parametrize("url", ["http://127.0.0.1:9", "not-a-url"])
def test_bad_rpc_url_is_reported(hydra: Command, url: str) -> None:
    assert_error(hydra("balance", "--rpc", url), url.removeprefix("http://"))


def test_wrong_password_is_reported(hydra: Command) -> None:
    assert_error(hydra("stake", "1 HYDRA", "--yes", password="wrong"), "password", "me")


def test_missing_password_is_reported(hydra: Command) -> None:
    assert_error(hydra("stake", "1 HYDRA", "--yes", password=None), "password")


def test_unknown_wallet_is_reported(hydra: Command) -> None:
    assert_error(hydra("balance", "--wallet", "nobody"), "nobody", "hydra-node wallet new")


@pytest.mark.parametrize("amount", ["0", "0 HYDRA", "-1 HYDRA", "many", "1.0000000000000000001 HYDRA"])
def test_invalid_stake_amount_is_rejected(hydra: Command, amount: str) -> None:
    assert_error(hydra("stake", "--yes", "--", amount), amount.split(maxsplit=1)[0])


def test_stake_above_balance_is_rejected(hydra: Command) -> None:
    assert_error(hydra("stake", "999999 HYDRA", "--yes"), "999999", "devnet fund")


def corrupt(path: Path) -> None:
    path.write_bytes(b"PK\x03\x04 this is no archive")


def empty_arrays(path: Path) -> None:
    np.savez(path, X=np.zeros((0, 8, 8), np.uint8), y=np.zeros(0, np.int64))


BAD_FILES: dict[str, Any] = {
    "missing": lambda _path: None,
    "empty": lambda path: path.write_bytes(b""),
    "corrupt": corrupt,
    "no-items": empty_arrays,
}


@pytest.mark.parametrize("kind", BAD_FILES)
def test_invalid_data_is_rejected_before_sending(hydra: Command, balances: Balances, tmp_path: Path, kind: str) -> None:
    path = tmp_path / "data.npz"
    BAD_FILES[kind](path)
    before = balances()
    assert_error(hydra("data", "submit", "--campaign", "1", "--file", str(path), "--yes"), str(path))
    assert_error(
        hydra("campaign", "create", "--reference", str(path), "--reward", "10 HYDRA", "--yes"),
        str(path),
    )
    assert balances() == before


def test_a_model_that_could_not_be_saved_is_refused_before_its_job_is_planned(hydra: Command, tmp_path: Path) -> None:
    create = ("job", "create", "--model", "mlp", "--data", "never-read.csv", "--yes", "--out")
    assert_error(hydra(*create, str(tmp_path)), "exists", "not paid again")
    assert_error(hydra(*create, str(tmp_path / "none" / "model")), "directory", "does not exist")
    assert_error(hydra(*create, str(tmp_path / "model"), "--no-wait"), "--out cannot be used with --no-wait")
    assert_error(hydra(*create, str(tmp_path / "model"), "--data", str(tmp_path)), "would change the job's input")


def test_a_model_is_not_saved_where_it_would_make_a_repeated_request_pay_again(hydra: Command, tmp_path: Path) -> None:
    create = ("job", "create", "--data", str(tmp_path), "--yes")
    assert_error(hydra(*create, "--model", "cnn", "--out", str(tmp_path / "model")), "would change the job's input")
    assert_error(hydra(*create, "--model", "gpt2", "--out", "gpt2"), "would change the job's input 'gpt2'")


def test_unknown_ids_are_reported(hydra: Command, tmp_path: Path) -> None:
    assert_error(hydra("campaign", "review", "99"), "99", "job list")
    assert_error(hydra("job", "show", "99"), "99", "job list")
    assert_error(hydra("job", "export", "99", "--out", str(tmp_path / "model")), "99", "job list")
    assert_error(hydra("job", "export", "99", "--out", str(tmp_path / "none" / "model")), "does not exist")
    np.savez(tmp_path / "data.npz", X=np.zeros((3, 8, 8), np.uint8), y=np.zeros(3, np.int64))
    assert_error(hydra("data", "submit", "--campaign", "99", "--file", str(tmp_path / "data.npz"), "--yes"), "99")


def test_port_in_use_is_reported_and_leaves_no_state(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        assert_error(run_in(tmp_path, "devnet", "up", "--bare", "--port", port), port)
    assert not (tmp_path / "devnet" / "deployment.json").exists()
    assert Client(Config(home=tmp_path)).devnet.status() is None


def test_unknown_chain_backend_is_rejected(tmp_path: Path) -> None:
    assert_error(run_in(tmp_path, "devnet", "up", "--bare", "--chain", "dogechain"), "dogechain", "embedded")
    demo = [sys.executable, "-m", "examples.demo", "--chain", "dogechain", "--out", str(tmp_path / "report.json")]
    assert_error(subprocess.run(demo, cwd=ROOT, capture_output=True, text=True, check=False), "dogechain", "embedded")


def test_missing_network_suggests_devnet_up(tmp_path: Path) -> None:
    assert_error(run_in(tmp_path, "job", "list"), "hydra-node devnet up")


def test_a_wallet_is_never_overwritten(hydra: Command) -> None:
    assert_error(hydra("wallet", "new", "me"), "me")


def test_a_private_key_is_imported_from_a_file_and_never_shown(hydra: Command, tmp_path: Path) -> None:
    key = "0x" + "11" * 32
    (tmp_path / "key").write_text(key + "\n")
    done = hydra("wallet", "import", "old", "--key-file", str(tmp_path / "key"), "--json")
    assert done.returncode == 0, done.stderr
    assert last_line(done.stdout)["address"] == "0x19E7E376E7C213B7E7e7e46cc70A5dD086DAff2A"
    assert "1111" not in done.stdout + done.stderr


def test_help_is_not_truncated_on_narrow_terminal(home: Path) -> None:
    shown = run_in(home, "campaign", "create", "--help-all", columns=80).stdout
    assert {"--commit-seconds", "--validator-fee", "--password-file"} <= set(shown.split())


def test_version() -> None:
    done = run_in(Path("unused"), "--version")
    assert done.returncode == 0 and done.stdout.strip() == version("hydra-node")


# --- confirmation and validation before any tokens are spent --------------------------------------


def reference(folder: Path) -> str:
    path = folder / "reference.npz"
    digits = load_digits()
    np.savez(path, X=digits.images[:100].astype(np.uint8), y=digits.target[:100])
    return str(path)


SPENDING = {
    "stake": ["stake", "1 HYDRA"],
    "campaign": ["campaign", "create", "--reference", "FILE", "--reward", "50 HYDRA"],
    "job": ["job", "create", "--model=cnn", "--data", "DATASET", "--steps", "50", "--reward", "110 HYDRA"],
    "train": ["stake-and-train", "--stake", "1 HYDRA"],
}


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=() if kind == "stake" else pytest.mark.slow) for kind in SPENDING]
)
@pytest.mark.parametrize("json_too", [[], ["--json"]], ids=["asked", "json"])
def test_spending_requires_confirmation(
    home: Path, hydra: Command, balances: Balances, tmp_path: Path, kind: str, json_too: list[str]
) -> None:
    before = balances()
    given = {"FILE": reference(tmp_path), "DATASET": stored_digits(home / "nodes" / "me", scale=16)}
    command = [given.get(part, part) for part in SPENDING[kind]]
    done = hydra(*command, *json_too)
    assert done.returncode == 2, (done.stdout, done.stderr)
    assert "--yes" in done.stderr.splitlines()[-1]
    assert balances() == before


OVERSPENDING = {
    "stake": ["stake", "999999 HYDRA"],
    "transfer": ["transfer", "999999 HYDRA", "--to", "me"],
    "campaign": ["campaign", "create", "--reference", "FILE", "--reward", "995000 HYDRA"],
    "job": ["job", "create", "--model=cnn", "--data", "FILE", "--reward", "995000 HYDRA"],
    "train": ["stake-and-train", "--stake", "999999 HYDRA"],
}


@pytest.mark.parametrize("kind", OVERSPENDING)
def test_insufficient_balance_fails_before_prompt(hydra: Command, tmp_path: Path, kind: str) -> None:
    assert_error(
        hydra(*(reference(tmp_path) if part == "FILE" else part for part in OVERSPENDING[kind])), "999", "devnet fund"
    )


@pytest.mark.slow
def test_a_dry_run_prints_the_first_gradient_and_keeps_nothing(home: Path, hydra: Command, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text('title = "Digits"\nmicro-batch = 4\n[spec]\noptimizer.name = "sgd"')
    job = ("--model=cnn", "--data", reference(tmp_path), "--scale=16", "--file", str(tmp_path / "job.toml"))
    store = BlockStore(home / "nodes" / "me" / "store")
    before = store.pins()
    done = hydra("job", "create", *job, "--dry-run", "--json")
    [plan] = (event for event in map(json.loads, done.stdout.splitlines()) if event["event"] == "plan")
    assert plan["first_gradient"] == plan["spec"]["first_gradient"] != "0" * 64
    assert 0 < plan["gradient_check"]["distance"] < 0.1 and plan["gradient_check"]["micro_batches"] > 1
    assert (plan["micro_batch"], plan["spec"]["optimizer"]["name"]) == (4, "sgd")
    assert plan["spec"]["provenance"]["title"] == "Digits"
    assert store.pins() == before


def test_a_window_that_validators_decline_is_reported_before_the_escrow(
    home: Path, hydra: Command, tmp_path: Path
) -> None:
    dataset = stored_digits(home / "nodes" / "me", scale=16)
    flags = ("job", "create", "--model=cnn", "--data", dataset, "--steps=100000", "--dry-run")
    job = with_keys(tmp_path, flags, rate="0.00001 HYDRA")
    assert "raise `window`" in hydra(*with_keys(tmp_path, job, window=1)).stdout
    assert "raise `window`" not in (done := hydra(*job)).stdout and done.returncode == 0


BAD_CAMPAIGNS = {
    "window overflows uint32": ["--commit-seconds", "4294967296"],
    "windows of centuries": ["--commit-seconds", "4000000000"],
    "a fee that takes the whole reward": ["--validator-fee", "50 HYDRA"],
    "zero scale": ["--scale", "0"],
    "NaN scale": ["--scale", "nan"],
    "more items than a submission holds": ["--max-items", "1000000000"],
    "overlong title": ["--title", "x" * 1000],
}


@pytest.mark.parametrize("case", BAD_CAMPAIGNS)
def test_invalid_campaign_is_rejected_before_escrow(
    hydra: Command, balances: Balances, tmp_path: Path, case: str
) -> None:
    before = balances()
    options = ["--reference", reference(tmp_path), "--reward", "50 HYDRA", *BAD_CAMPAIGNS[case], "--yes"]
    assert_error(hydra("campaign", "create", *options))
    assert balances() == before


def test_reference_that_validators_would_decline_costs_no_fee(
    hydra: Command, balances: Balances, tmp_path: Path
) -> None:
    before, small = balances(), save(tmp_path / "small.npz", 0, 13)
    done = hydra("campaign", "create", "--reference", small, "--reward", "50 HYDRA", "--yes")
    assert "only 13 items" in done.stderr and balances() == before
    (tmp_path / "repeats.csv").write_text("size,label\n" + "1,a\n2,b\n" * 100)
    done = hydra("campaign", "create", "--reference", str(tmp_path / "repeats.csv"), "--reward", "50 HYDRA", "--yes")
    assert "198 duplicates" in done.stdout and "only 2 items" in done.stderr and balances() == before


BAD_JOBS: dict[str, tuple[dict[str, object], str]] = {
    "window overflows uint32": ({"window": 4294967296}, "window"),
    "a fee above the cap": ({"validator_fee": "200 HYDRA"}, "validatorFee"),
    "a reward that does not pay for the samples": ({"rate": "1 HYDRA"}, "expected 1250 HYDRA"),
}


@pytest.mark.slow
def test_the_confirmation_counts_steps_as_the_sponsor_did(home: Path, hydra: Command, tmp_path: Path) -> None:
    data = stored_digits(home / "nodes" / "me", scale=16)
    job = ("job", "create", "--model=mlp", "--data", data, "--steps=100", "--reward=50")
    asked = hydra(*job)
    assert "for 100 steps?" in asked.stdout + asked.stderr


@pytest.mark.slow
def test_the_plan_shows_the_codec_and_who_may_train(home: Path, hydra: Command, tmp_path: Path) -> None:
    data = stored_digits(home / "nodes" / "me", scale=16)
    flags = ("job", "create", "--model=mlp", "--data", data, "--steps=400", "--reward=50", "--dry-run", "--details")
    job = with_keys(tmp_path, flags, links="home")
    for_anyone = " ".join(hydra(*job).stdout.split())
    assert "exchange: int8" in for_anyone
    assert "too few to bound" in for_anyone

    friend = "0x" + "1" * 40
    closed = " ".join(hydra(*with_keys(tmp_path, job, trainer=["me", friend])).stdout.split())
    assert "you name the trainers" in closed and friend in closed
    assert f"{friend} has no ether" in closed and closed.count("has no ether") == 1


def test_a_transfer_warns_of_an_unfunded_address_before_it_asks(hydra: Command) -> None:
    friend = "0x" + "2" * 40
    unconfirmed = hydra("transfer", "1", "--to", friend, "--json")
    assert f"{friend} has no ether" in unconfirmed.stderr and unconfirmed.returncode == 2
    assert "has no ether" not in hydra("transfer", "1", "--to", "me", "--json").stderr


@pytest.mark.parametrize("case", BAD_JOBS)
def test_invalid_job_is_rejected_before_escrow(
    home: Path, hydra: Command, balances: Balances, tmp_path: Path, case: str
) -> None:
    before = balances()
    keys, named = BAD_JOBS[case]
    job = ("--model=mlp", "--data", stored_digits(home / "nodes" / "me", scale=16), "--steps=100", "--batch=10")
    assert_error(hydra("job", "create", *with_keys(tmp_path, job, **keys), "--reward", "800 HYDRA", "--yes"), named)
    assert balances() == before


@pytest.mark.parametrize(
    ("options", "named"),
    [(["--job", "99"], "no campaign or job 99"), (["--device", "gpu"], "device 'gpu' is not available")],
)
def test_nothing_is_staked_if_training_cannot_start(
    hydra: Command, balances: Balances, options: list[str], named: str
) -> None:
    before = balances()
    assert_error(hydra("stake-and-train", "--stake", "100 HYDRA", *options, "--yes"), named)
    assert balances() == before


def test_job_with_unavailable_dataset_is_rejected(hydra: Command, balances: Balances) -> None:
    before = balances()
    done = hydra("job", "create", "--model=cnn", "--data", DATASET, "--reward", "800 HYDRA", "--yes")
    assert_error(done, DATASET, "a provider is online")
    assert done.stderr.count("check that") == 1
    assert balances() == before


def test_export_does_not_overwrite_a_file(home: Path, hydra: Command, tmp_path: Path) -> None:
    (tmp_path / "model").write_text("mine")
    number = open_job(client_of(home, "me"), JOB, TrainingTerms(1, 10**18, 1, 1, seats=64))
    assert_error(hydra("job", "export", str(number), "--out", str(tmp_path / "model")), "model exists")


def test_campaign_show_list_wait_and_early_refund(home: Path, hydra: Command, tmp_path: Path) -> None:
    created = hydra(
        *("campaign", "create", "--reference", reference(tmp_path), "--reward", "50 HYDRA", "--title", "my digits"),
        *("--commit-seconds", "1", "--scale", "16", "--no-wait", "--yes", "--json"),
    )
    assert created.returncode == 0, created.stderr
    events = [json.loads(line) for line in created.stdout.splitlines()]
    assert [event["event"] for event in events] == ["unserved", "campaign_created", "in_background"]
    assert hydra("volunteer", "stop").returncode == 0
    number = str(events[1]["campaign"])
    fields = last_line(hydra("job", "show", number, "--json").stdout)
    assert fields["deposited_wei"] == 50 * 10**18 and fields["state"] == "forming"
    assert "unavailable" in fields["policy"]
    shown = hydra("job", "show", number).stdout
    refundable = format_timestamp(fields["refundable_at"])
    assert "deposited: 50 HYDRA" in shown and refundable in shown and "validator fee: 2.5 HYDRA" in shown
    assert "state: forming" not in shown
    assert_error(
        hydra("job", "export", number, "--out", str(home / "model")),
        f"{number} is a campaign",
        f"dataset pull campaign:{number}",
    )
    listed = last_line(hydra("job", "list", "--json").stdout)["items"]
    known = {"job": int(number), "kind": "campaign", "title": "unavailable (no provider)", "deposited_wei": 50 * 10**18}
    assert known.items() <= listed[-1].items()
    skip_time(client_of(home, "me"), 8 * fields["window_seconds"])
    waited = hydra("job", "wait", number)
    assert waited.returncode == 2 and f"hydra-node job show {number}" in waited.stdout
    assert "too few validators accepted it" in waited.stderr
    assert "50 HYDRA refunded" in hydra("job", "cancel", number, "--yes").stdout


# --- folders, keystores, keys ---------------------------------------------------------------------------------------


UNUSABLE = {
    "wallet": ("keystore", "wallet new ada"),
    "node": ("data_dir", "volunteer start --no-train --foreground"),
}


@pytest.mark.parametrize("kind", UNUSABLE)
@pytest.mark.parametrize("where", ["below a file", "in /proc"])
def test_unusable_directory_is_reported(tmp_path: Path, kind: str, where: str) -> None:
    (tmp_path / "file").write_text("")
    folder = tmp_path / "file" / "sub" if where == "below a file" else Path("/proc/hydra")
    setting, command = UNUSABLE[kind]
    config.update({setting: str(folder)}, tmp_path / "home")
    assert_error(run_in(tmp_path / "home", *command.split()), str(folder))


def test_corrupt_keystore_is_reported(tmp_path: Path) -> None:
    assert run_in(tmp_path, "wallet", "new", "me").returncode == 0
    keystore = tmp_path / "keystore" / "me.json"
    keystore.write_text(keystore.read_text()[:100])
    assert_error(run_in(tmp_path, "balance"), str(keystore), "corrupt")
    listed = run_in(tmp_path, "wallet", "list")
    assert str(keystore) in listed.stderr


def test_only_wallet_is_the_default(tmp_path: Path) -> None:
    assert run_in(tmp_path, "wallet", "new", "bob").returncode == 0
    assert_error(run_in(tmp_path, "balance"), "no network is configured")
    assert run_in(tmp_path, "wallet", "new", "tom").returncode == 0
    assert_error(run_in(tmp_path, "balance"), "'me'", "--wallet bob", "hydra-node config set wallet bob")
    (tmp_path / "other").mkdir()
    (tmp_path / "keystore" / "tom.json").rename(tmp_path / "other" / "tom.json")
    config.update({"keystore": str(tmp_path / "other")}, tmp_path)
    assert_error(run_in(tmp_path, "balance"), "no network is configured")
    assert_error(run_in(tmp_path, "balance", "--wallet", "me"), "'me'")


def test_wallet_list_shows_full_addresses(tmp_path: Path) -> None:
    assert run_in(tmp_path, "wallet", "new", "me").returncode == 0
    address = last_line(run_in(tmp_path, "wallet", "list", "--json").stdout)["items"][0]["address"]
    assert address in run_in(tmp_path, "wallet", "list", columns=80).stdout


@pytest.mark.parametrize("content", [b"\xff\xfe\x00binary", b"", b"not a key", b"0x" + b"1" * 500, b"x" * 5000])
def test_invalid_key_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "key").write_bytes(content)
    assert_error(run_in(tmp_path, "wallet", "import", "old", "--key-file", str(tmp_path / "key")), "private key")
    assert_error(run_in(tmp_path, "wallet", "import", "old", "--key-file", str(tmp_path)), str(tmp_path))


def test_duplicate_wallet_name_fails_before_password_prompt(hydra: Command) -> None:
    assert_error(hydra("wallet", "new", "me", password=None), "exists")


def test_second_machine_joins_through_config(home: Path, hydra: Command, tmp_path: Path) -> None:
    status = running_devnet(home)
    deployment = str(home / "devnet" / "deployment.json")
    for name, value in (("rpc", status.rpc), ("deployment", deployment), ("bootstrap", str(status.peer))):
        assert run_in(tmp_path, "config", "set", name, value).returncode == 0
    address = last_line(run_in(tmp_path, "wallet", "new", "tom", "--json").stdout)["address"]
    assert hydra("devnet", "fund", address, "--amount", "7 HYDRA").returncode == 0
    output = run_in(tmp_path, "balance", "--wallet", "tom", "--json")
    assert last_line(output.stdout)["tokens_wei"] == 7 * 10**18, output.stderr


def test_job_show_lists_the_named_trainers(home: Path, hydra: Command) -> None:
    friend = "0x" + "3" * 40
    terms = TrainingTerms(rate_per_sample=1, stake=100 * 10**18, steps=10, min_trainers=1, seats=64)
    number = open_job(client_of(home, "me"), JOB, terms, trainers=[friend])
    assert f"named trainers: {friend}" in hydra("job", "show", str(number)).stdout
