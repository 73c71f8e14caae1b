"""The organizer chats with a job's language model on its page."""

import contextlib
import json
from types import SimpleNamespace

import msgspec
import psutil
import pytest
from playwright.sync_api import expect, sync_playwright

from hydra_node.dashboard.actions import OUTPUT, ExportModel
from hydra_node.dashboard.tasks import SavedTask, TaskState
from hydra_node.datasets.columns import Column
from hydra_node.models.exported.script import write_script
from hydra_node.models.huggingface.generation import Writer
from hydra_node.models.recipe import RECIPE_FILE, PromptFormat, Task, TransformersRecipe
from hydra_node.system.filesystem import private_directory
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, Background, accessibility_issues, require_browser
from tests.support.dashboards import KEY, WITH_KEY, chainless_dashboard
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

JOB = 3
LOADING_MS = 200_000
COUNT_PIECES = """() => {
  window.pieces = 0;
  const count = (changes) => { window.pieces += changes.filter((each) => each.target.tagName === "P").length; };
  new MutationObserver(count).observe(document.getElementById("chat-log"), { childList: true, subtree: true });
}"""


def prepare_model(home):
    """Make it look as if the page had prepared a model, whose answers have several words and depend on all turns."""
    task = SavedTask(private_directory(home / "tasks" / f"model-{JOB}"))
    task.save(ExportModel(number=JOB), TaskState.DONE)
    sizes = {"max_position_embeddings": 512, "initializer_range": 1.0, "tie_word_embeddings": False}
    export = save_model("llama", task.folder / OUTPUT / f"hydra-job-{JOB}", **sizes)
    writer = Writer.load(export)
    [space] = writer.tokenizer(" ").input_ids
    writer.model.lm_head.weight.data[space] *= 5
    writer.model.save_pretrained(export)
    writer.tokenizer.model_max_length = 60
    writer.tokenizer.save_pretrained(export)
    recipe = TransformersRecipe(Task.CAUSAL_LM, columns=(Column("m", "messages"),), prompt_format=PromptFormat.CHAT)
    (export / RECIPE_FILE).write_bytes(msgspec.json.encode(recipe))
    write_script(export, recipe)
    export.with_suffix(".zip").touch()
    return Writer.load(export).chatbot


def workers():
    children = (each for each in psutil.Process().children() if each.status() != psutil.STATUS_ZOMBIE)
    return [each.pid for each in children if "hydra_node.dashboard.chat_worker" in each.cmdline()]


def test_a_chat_of_two_turns_streams(tmp_path):
    chromium = require_browser()
    chatbot = prepare_model(tmp_path)
    kept = SimpleNamespace(number=JOB, title="Tides", result=[])
    server = chainless_dashboard(tmp_path, kept_models=lambda: [kept]).running("127.0.0.1", 0)
    with contextlib.closing(Background()) as background, background.entered(server) as port, sync_playwright() as tools:
        page = tools.chromium.launch(executable_path=chromium, args=FLAGS).new_page()
        origin = f"http://127.0.0.1:{port}"
        page.goto(f"{origin}/#key={KEY}")
        page.goto(f"{origin}/#job/{JOB}")
        field, status = page.get_by_label("Your message"), page.locator("#chat-status")

        def say(text):
            field.fill(text)
            field.press("Enter")
            expect(page.get_by_role("button", name="Send")).to_be_visible(timeout=LOADING_MS)

        # Stopping gives the message back, and the next one is answered.
        field.fill("never mind")
        field.press("Enter")
        page.locator("#job-try").get_by_role("button", name="Stop").click()
        expect(status).to_have_text("Stopped.")
        expect(field).to_have_value("never mind")

        page.evaluate(COUNT_PIECES)
        messages, used = [], set()
        for text in ("<img src=x> hello", "and then?"):
            say(text)
            used.update(workers())
            messages.append({"role": "user", "content": text})
            messages.append({"role": "assistant", "content": chatbot.predict(messages)})
        assert page.locator(".message p").all_text_contents() == [each["content"] for each in messages]
        assert messages[-1]["content"] != chatbot.predict("and then?")
        assert page.evaluate("pieces") > 4 and len(used) == 1
        expect(page.locator("#chat-log img")).to_have_count(0)
        page.evaluate(AXE.read_text(encoding="utf-8"))
        for width in (360, 1200):
            page.set_viewport_size({"width": width, "height": 800})
            page.screenshot(path=SCREENSHOTS / f"chat-{width}.png", full_page=True)
            assert accessibility_issues(page) == []

        page.get_by_role("button", name="New chat").click()
        say("x" * 600)
        expect(status).to_have_text("That is too long for this model.")
        expect(page.locator(".message")).to_have_count(0)

        def status_of(number, chat, headers=WITH_KEY):
            body = json.dumps({"messages": chat})
            return page.request.post(f"{origin}/jobs/{number}/chat", data=body, headers=headers).status

        assert status_of(JOB, messages[:1], {}) == 401
        assert {status_of(JOB + 1, messages[:1]), status_of(JOB, messages), status_of(JOB, [])} == {400}
    assert workers() == []
