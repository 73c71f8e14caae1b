"""While a campaign is open, two listeners drop a clip, the sponsor corrects another, and a job trains on the result."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from playwright.sync_api import Browser, Page, expect

from harness.phone_page import TIMEOUT_MS, hear_next_clip, join_page, new_phone, shows, submit, vote
from hydra_node import CampaignRequest, Client, JobRequest, TrainingOptions
from hydra_node.dashboard.server import run_dashboard
from hydra_node.datasets import audio
from hydra_node.datasets.campaign_manifest import RowCheck
from hydra_node.datasets.sharded import CampaignDataset, open_dataset
from hydra_node.events import DashboardStarted, Event, Notice, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.storage.datasets import run_with_peers
from tests.support.browser import SCREENSHOTS
from tests.support.commands import PASSWORD
from tests.support.gateway import check_layout, phone_browser
from tests.support.hosting import hosted
from tests.support.recordings import tone
from tests.support.training.pretrained import save_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]
LAN_ADDRESS = "192.0.2.1"  # without HTTPS, a phone picks a file, which is quicker than recording
SENTENCES = ["Good morning", "It rains today", "See you soon"]
CORRECTED = "What was really said"


def write_request(folder: Path) -> CampaignRequest:
    reference = folder / "mine"
    reference.mkdir()
    rows = [f"{number}.wav,Example {number},organizer" for number in range(8)]
    (reference / "metadata.csv").write_text("\n".join(["file_name,text,speaker", *rows]))
    for number in range(len(rows)):
        (reference / f"{number}.wav").write_bytes(audio.encode(tone(200 + 50 * number, 1)))
    (folder / "sentences.txt").write_text("\n".join(SENTENCES))
    return CampaignRequest(reference=reference, prompts=folder / "sentences.txt", encoder="none", reward=200)


def record_all(page: Page) -> list[str]:
    """Submit a clip for each sentence, and return the sentences in that order."""
    page.get_by_label("speaker").fill("Adaeze")
    page.get_by_role("button", name="Continue").tap()
    read = []
    for count in range(1, len(SENTENCES) + 1):
        if read:  # the count rises before the next sentence is shown
            expect(page.locator("#prompt .cell")).not_to_have_text(read[-1])
        read.append(page.locator("#prompt .cell").inner_text())
        sound = audio.encode(tone(700 * count, 1))
        page.get_by_label("Pick a recording").set_input_files({"name": "a", "mimeType": "audio/wav", "buffer": sound})
        shows(page, "#fields", "Play (1.0 s)")
        page.get_by_role("button", name="Add", exact=True).tap()
        shows(page, "#count", f"{count} added")
    submit(page)
    return read


def check_all(page: Page, verdicts: dict[str, str]) -> None:
    """Hear every clip, and press the button that `verdicts` gives for its sentence."""
    for _ in verdicts:
        sentence = hear_next_clip(page)
        assert "Adaeze" not in page.content()
        if verdicts[sentence] == "Save my text":
            page.get_by_role("button", name="Correct the text").tap()
            expect(page.get_by_label("What is said")).to_have_value(sentence)
            page.get_by_label("What is said").fill("half typed")
            page.reload()
            hear_next_clip(page)
            expect(page.get_by_label("What is said")).to_have_value("half typed")
            expect(page.get_by_role("button", name="It is right")).to_have_count(0)
            page.get_by_role("button", name="Discard my text").tap()
            expect(page.get_by_role("button", name="It is right")).to_be_enabled()
            page.get_by_role("button", name="Correct the text").tap()
            expect(page.get_by_label("What is said")).to_have_value(sentence)
        check_layout(page, "listening")
        vote(page, verdicts[sentence])
        page.get_by_label("What is said").wait_for(state="detached")  # it stays until the host has the text
    shows(page, "#listen-status", "No recording needs your ear")


@contextlib.contextmanager
def review_page(browser: Browser, sponsor: Client) -> Iterator[Page]:
    with run_dashboard(Client(sponsor.config, password=PASSWORD), web="127.0.0.1:0") as serving:
        started = next(event for event in serving.watch() if isinstance(event, DashboardStarted))
        page = browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(started.url)
        page.wait_for_url("**/#overview")
        page.goto(f"{page.url.partition('#')[0]}#review/1")
        yield page
        assert page.page_errors() == []


def checks_of(sponsor: Client, cid: str) -> list[RowCheck]:
    dataset = run_with_peers(sponsor.session, lambda ipfs: open_dataset(ipfs, Cid.parse(cid)), sponsor.session.signer)
    assert isinstance(dataset, CampaignDataset)
    return [check for entry in dataset.manifest.entries for check in entry.row_checks()]


def test_listeners_and_the_sponsor_decide_what_the_next_job_trains_on(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(hosted(tmp_path / "host"))
        browser = stack.enter_context(phone_browser(f"--host-resolver-rules=MAP {LAN_ADDRESS} 127.0.0.1"))
        told: list[Event] = []
        member = host.member(tmp_path / "sponsor", "sponsor", may_sponsor=True)  # whom no host's privilege helps
        sponsor = Client(member.config, password=PASSWORD, on_event=told.append)
        stack.callback(sponsor.volunteer.stop)
        campaign = sponsor.create_campaign(write_request(tmp_path))
        link = host.page_link().replace("127.0.0.1", LAN_ADDRESS)

        with review_page(browser, sponsor) as dashboard:
            speaker = join_page(new_phone(browser), link, "Adaeze")
            wrong, misread, right = record_all(speaker)
            shows(dashboard, "#review-body", "No. 1")

            verdicts = {wrong: "The words differ", misread: "I cannot tell"}
            for name, approval in (("Bola", "It is right"), ("Chidi", "Save my text")):
                with join_page(new_phone(browser), link, name) as listener:
                    host.network.confirm_people(name)
                    listener.reload()
                    check_all(listener, verdicts | {right: approval})
                    assert listener.page_errors() == []
            host.network.confirm_people("Adaeze")
            speaker.reload()
            shows(speaker, "#submitted", f"{wrong}Left out: The words differ from the text")
            speaker.get_by_role("button", name="Listen to a recording").tap()
            shows(speaker, "#listen-status", "No recording needs your ear")
            check_layout(speaker, "dropped")

            expect(dashboard.locator("#review-page .value")).to_have_text(["2", "0", "0", "1", "0"], timeout=TIMEOUT_MS)
            dashboard.get_by_role("link", name="Most doubted first").click()
            expect(dashboard.locator(".items li", has_text=wrong)).to_contain_text("votes: 0 for, 2 against")
            card = dashboard.locator(".items li", has_text=misread)
            expect(card).to_contain_text("doubt")
            card.get_by_text("Make a correction", exact=True).click()
            card.get_by_role("textbox").fill(CORRECTED)
            dashboard.screenshot(path=SCREENSHOTS / "review-live.png", full_page=True)
            card.get_by_role("button", name="Save").click()
            expect(card).to_contain_text("before the correction")

        training = TrainingOptions(steps=1, batch=2, validation_split=0, target_language="en")
        model = save_model("whisper", tmp_path / "whisper")
        sponsor.train_locally(JobRequest(model=model, data="campaign:1", training=training), tmp_path / "model")
        [built] = [each for each in told if isinstance(each, Notice) and each.topic is Topic.DATASET_BUILT]
        cid = str(built.details["cid"])
        assert "campaign 1 is still open" in built.message
        assert cid in (tmp_path / "model" / "README.md").read_text(encoding="utf-8")
        sponsor.dataset(cid).export(tmp_path / "so-far.parquet")
        assert pq.read_table(tmp_path / "so-far.parquet")["text"].to_pylist()[:3] == [CORRECTED, right, "Example 0"]
        corrected, confirmed = checks_of(sponsor, cid)
        assert corrected.corrections == (("text", misread, CORRECTED),)
        assert (confirmed.result, confirmed.votes_for) == ("confirmed", 2)

        campaign.review().drop(1, [2], reason="cut_off")
        campaign.cancel()
        assert [each.corrections for each in checks_of(sponsor, campaign.wait().cid)] == [corrected.corrections]
        speaker.reload()
        shows(speaker, "#submitted", "1 of 3 accepted")
        shows(speaker, "#submitted", f"{wrong}Left out: The words differ from the text")
        shows(speaker, "#submitted", f"{right}Left out: It is cut off")
        shows(speaker, "#submitted", f"{misread}Accepted")
        people = sorted((each.submitted, each.kept, each.votes) for each in campaign.review().people())
        assert people == [(0, 0, 2), (0, 0, 2), (3, 1, 0)]
        assert speaker.page_errors() == []


def test_clips_are_offered_to_somebody_who_has_chosen_a_collection_of_texts(tmp_path: Path) -> None:
    with (
        hosted(tmp_path / "host") as host,
        phone_browser(f"--host-resolver-rules=MAP {LAN_ADDRESS} 127.0.0.1") as browser,
    ):
        sponsor = host.member(tmp_path / "sponsor", "sponsor", may_sponsor=True)
        try:
            sponsor.create_campaign(write_request(tmp_path))
            link = host.page_link().replace("127.0.0.1", LAN_ADDRESS)
            record_all(join_page(new_phone(browser), link, "Adaeze"))
            rows = (
                f"{('my parcel is late', 'my card was charged')[n % 2]} since day {n},{'ab'[n % 2]}" for n in range(120)
            )
            (texts := tmp_path / "texts.csv").write_text("\n".join(["text,label", *rows]))
            sponsor.create_campaign(CampaignRequest(reference=texts, title="Complaints", encoder="none", reward=200))

            listener = join_page(new_phone(browser), link, "Bola")
            host.network.confirm_people("Bola")
            listener.get_by_label("Campaign").select_option(label="Complaints")
            listener.reload()
            assert hear_next_clip(listener) in SENTENCES
            vote(listener, "It is right")
            assert listener.page_errors() == []
        finally:
            sponsor.volunteer.stop()
