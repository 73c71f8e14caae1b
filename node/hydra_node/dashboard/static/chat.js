// A chat with a job's language model, whose answers appear while they are written.

import { fetchWithKey } from "./api.js";
import { buttonBar, h, hint, panel } from "./dom.js";
import { capitalized } from "./format.js";

/** The messages of each job's chat. They outlast a visit to another page, but no reload. */
const chats = new Map();

/** Yield the objects of a response that has one in JSON on each line, as they arrive. */
async function* linesOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const lines = (rest + piece.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

/** Pass each piece of the model's answer to `write`, and return the server's note on the answer, if any. */
async function ask(number, messages, signal, write) {
  const body = JSON.stringify({ messages });
  let note = "";
  for await (const line of linesOf(await fetchWithKey(`/jobs/${number}/chat`, { method: "POST", body, signal }))) {
    if (line.error) throw new Error(line.error);
    if (line.text) write(line.text);
    if (line.is_done) return note;
    note = line.note ?? note;
  }
  throw new Error("The answer has broken off.");
}

/** Create one message of a chat. A text node is never clipped. */
function bubble({ role, content }) {
  const text = h("p", { dir: "auto" }, document.createTextNode(content));
  return h("div", { class: `message ${role}` }, h("strong", {}, role === "user" ? "You" : "The model"), text);
}

/** Create the panel in which to chat with a job's model. A translator has a `direction`, and reads each text alone. */
export function chatBox(number, { direction }) {
  const messages = chats.get(number) ?? [];
  chats.set(number, messages);
  const log = h("div", { id: "chat-log", role: "log", "aria-label": "Chat" }, messages.map(bubble));
  const status = h("p", { id: "chat-status", class: "quiet", role: "status" });
  const field = h("textarea", { id: "chat-text", dir: "auto", required: true, keydown: sendOnEnter });
  const send = h("button", {}, "Send");
  const stop = h("button", { type: "button", class: "plain", hidden: true, click: () => writing?.abort() }, "Stop");
  const restart = h("button", { type: "button", class: "plain", click: forget }, "New chat");
  /** @type {AbortController | undefined} */
  let writing;

  function sendOnEnter(event) {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    field.form.requestSubmit();
  }

  function forget() {
    messages.length = 0;
    log.replaceChildren();
    status.textContent = "";
    field.focus();
  }

  function showWriting(controller) {
    writing = controller;
    log.ariaBusy = controller ? "true" : null; // a screen reader then reads the answer once, and not each piece
    send.hidden = restart.hidden = Boolean(controller);
    stop.hidden = !controller;
    field.focus();
  }

  async function submit(event) {
    event.preventDefault();
    const question = { role: "user", content: field.value.trim() };
    if (writing || !question.content) return;
    const answer = { role: "assistant", content: "" };
    const shown = [bubble(question), bubble(answer)];
    const controller = new AbortController();
    log.append(...shown);
    field.value = "";
    status.textContent = "The model is reading. Its first answer takes longest.";
    showWriting(controller);
    const write = (text) => {
      answer.content += text;
      shown[1].lastChild.append(text);
      status.textContent = "";
    };
    const explain = (error) => (controller.signal.aborted ? "Stopped." : capitalized(error.message));
    const note = await ask(number, [...messages, question], controller.signal, write).catch(explain);
    if (answer.content.trim()) {
      messages.push(question, answer);
    } else {
      for (const each of shown) each.remove();
      field.value ||= question.content;
    }
    status.textContent = note || (answer.content.trim() ? "" : "The model has written nothing.");
    showWriting(undefined);
  }

  const label = h("label", { for: field.id }, direction ? "Text to translate" : "Your message");
  return panel(
    "Try the model",
    direction && hint(`The model translates each text ${direction}.`),
    log,
    status,
    h("form", { submit }, h("div", { class: "field" }, label, field), buttonBar(send, stop, restart)),
  );
}
