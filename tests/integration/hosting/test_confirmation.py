"""A computer gets a job's data only once the organizer has confirmed it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node import Client, ComputerState, Config, HostedNetwork, HydraError, JobRequest, TrainingOptions
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.datasets.readers import ReadOptions
from hydra_node.events import Event
from hydra_node.system import supervisor
from tests.support.hosting import Hosted, hosted

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


def apply_for_a_seat(chain: ChainClient, job: int) -> None:
    """Send the transaction as a program would that does not wait to be confirmed."""
    nonce = int(chain.rpc.request("eth_getTransactionCount", chain.address, "pending"), 16)
    call = {"to": chain.training.address, "data": encode_call("TrainingRegistry", "join", (job,))}
    raw = chain.sender.wallet.sign_transaction(
        call | {"gas": 500_000, "gasPrice": 10**9, "nonce": nonce, "chainId": HOSTED_CHAIN}
    )
    chain.rpc.request("eth_sendRawTransaction", f"0x{raw.hex()}")


def test_a_computer_trains_only_once_it_is_confirmed(
    host: Hosted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    rows = tmp_path / "rows.csv"
    rows.write_text("x,label\n" + "".join(f"{x / 60},{'low' if x < 30 else 'high'}\n" for x in range(60)))
    told: list[Event] = []
    sponsor = Client(Config.load(home=host.home), on_event=told.append)
    ann = Client(Config(home=tmp_path / "ann"), on_event=told.append)

    with contextlib.ExitStack() as stack:
        stack.callback(ann.volunteer.stop)
        ann.volunteer.start(host.network.invite(uses=1).link, name="Ann")
        assert [each for each in told if "hydra-node host confirm Ann" in each.message]
        assert [each.name for each in host.network.members() if not each.confirmed] == ["Ann"]
        assert supervisor.poll(
            lambda: any("waits for the organizer" in each.detail for each in ann.volunteer.status().trainers), 120
        )
        assert supervisor.poll(lambda: any(each.state is ComputerState.PAUSED for each in sponsor.computers()), 120)

        columns, training = ReadOptions(label="label"), TrainingOptions(steps=4)
        job = sponsor.create_job(JobRequest(data=rows, model="mlp", columns=columns, reward=200, training=training))
        (warning,) = (each.message for each in told if each.kind == "unserved")
        assert "Ann is paused (waits for the organizer to confirm it)" in warning and "host confirm" in warning
        with pytest.raises(HydraError, match="its organizer has confirmed"):
            apply_for_a_seat(ann.session.signer, job.number)
        history = sponsor.session.reader.history
        history.refresh()
        assert not history.find(TrainerJoined)

        questions: list[str] = []
        hesitant = Client(Config.load(home=host.home), confirm=lambda question: bool(questions.append(question)))
        with pytest.raises(HydraError):
            HostedNetwork(hesitant).confirm()
        assert questions[0].endswith("? Ann")
        assert host.network.confirm() == ["Ann"] and host.network.confirm() == []
        job.wait()
        assert job.status().certified_steps
