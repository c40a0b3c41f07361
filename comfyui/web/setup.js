// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The setup part of the sidebar tab. It draws the screen that setup/supervisor.py returns, and posts clicks.

import { app } from "../../scripts/app.js";
import { copyPairingSettings } from "./other_pcs.js";
import { fetchAsOwner, requestSetup } from "./setup_owner.js";
import { drawFix, drawLimit } from "./sidebar.js";
import { element, isolated } from "./sidebar_elements.js";

/**
 * @typedef {{ label: string, value?: string }} Field
 * @typedef {{ id: string, label: string, style?: string, group?: string, field?: Field, checked?: boolean }} Action
 * @typedef {{ done: number, total: number, text: string }} Progress
 * @typedef {{ digits?: string, progress?: Progress, items?: string[], problems?: import("./sidebar.js").Limit[] }} Details
 * @typedef {{ name: string, activity: string, busy?: boolean }} Device
 * @typedef {{ title: string, lines: string[], folded?: boolean }} Copies
 * @typedef {{ devices?: Device[], copies?: Copies }} Costs
 * @typedef {Details & Costs & { state: string, title: string, text: string, actions: Action[] }} Screen
 * @typedef {{ screen: Screen, error?: string, connected?: boolean, notice?: { pairing: number, text: string } }} Content
 * @typedef {(id: string, value: string) => Promise<void>} Click
 */

const POLL_MILLISECONDS = 700;
const SETTLED_STATES = ["ready", "paused", "waiting", "external"];

let appliedPairing = 0; // the pairing for which this page has updated its copy of the settings

/**
 * Returns the content, or null if the server has none. The rest of the tab then says why.
 * @param {{ id: string, value: string }} [click]
 * @returns {Promise<Content | null>}
 */
async function request(click) {
  try {
    return await requestSetup(click);
  } catch {
    return null;
  }
}

/** Asks for the connection line of a cluster that was set up with commands. */
async function askForLine() {
  const message = "If your cluster was set up with commands, paste its connection line.";
  const body = await app.extensionManager?.dialog.prompt({ title: "Connect to a cluster", message, defaultValue: "" });
  if (!body) return;
  const answer = await fetchAsOwner("/distorch/connection", { method: "POST", body });
  if (answer.ok) return await app.refreshComboInNodes?.();
  app.extensionManager?.toast.add({ severity: "error", summary: "distorch", detail: await answer.text(), life: 20000 });
}

/**
 * @param {Action} action
 * @param {Click} click
 */
function drawAction({ id, label, style, field, checked }, click) {
  const input = document.createElement("input");
  if (typeof checked === "boolean") {
    Object.assign(input, { type: "checkbox", checked });
    input.onclick = (event) => {
      event.preventDefault(); // the next screen has the result
      click(id, "");
    };
    return element("label", "distorch-switch", input, isolated(label));
  }
  const button = element("button", style ? `distorch-${style}` : "", isolated(label));
  const form = element("form", field ? "distorch-field" : "", button);
  if (field) {
    Object.assign(input, { maxLength: 255, required: true, spellcheck: false, value: field.value ?? "" });
    form.prepend(element("label", "distorch-soft", isolated(field.label), input));
  }
  button.onclick = (event) => event.detail <= 1; // a double-click would hit a confirmation on the next screen
  form.onsubmit = async (event) => {
    event.preventDefault();
    button.toggleAttribute("disabled", true);
    await click(id, input.value);
    button.toggleAttribute("disabled", false);
  };
  return form;
}

/** @param {Progress} progress */
function drawProgress({ done, total, text }) {
  const bar = Object.assign(document.createElement("progress"), total > 0 ? { max: total, value: done } : {});
  bar.ariaLabel = text || "Progress";
  return element("div", "distorch-soft", bar, isolated(text));
}

/** @param {Device} device */
function drawDevice({ name, activity, busy }) {
  const made = element("p", "distorch-device", element("b", "", isolated(name)), isolated(activity));
  made.dataset.tone = busy ? "busy" : "idle";
  return made;
}

/** @param {Copies} copies */
function drawCopies({ title, lines }) {
  const details = lines.map((line) => element("p", "distorch-soft", isolated(line)));
  return element("div", "", element("b", "", isolated(title)), ...details);
}

/** @param {string} digits */
function drawDigits(digits) {
  const made = element("p", "distorch-digits", digits);
  made.dataset.setupDigits = digits;
  return made;
}

/** @param {Screen} screen */
function drawDescription({ text, items = [] }) {
  return [
    ...(text ? [drawFix(text)] : []),
    ...(items.length > 0 ? [element("ul", "", ...items.map((item) => element("li", "", isolated(item))))] : []),
  ];
}

/**
 * Returns a function that fills parent with one element for each value. The elements of unchanged values stay in
 * place, so that a poll keeps the focus, the selection and a half-typed address.
 * @template T
 * @param {HTMLElement} parent
 * @param {(value: T) => HTMLElement} draw
 * @returns {(values: T[]) => void}
 */
function makeList(parent, draw) {
  /** @type {Map<string, HTMLElement>} */
  let shown = new Map();
  return (values) => {
    const next = new Map(
      values.map((value) => [JSON.stringify(value), shown.get(JSON.stringify(value)) ?? draw(value)]),
    );
    for (const [key, child] of shown) if (!next.has(key)) child.remove();
    for (const [i, child] of [...next.values()].entries()) {
      if (parent.children[i] !== child) parent.insertBefore(child, parent.children[i] ?? null);
    }
    shown = next;
  };
}

/**
 * Returns whether setup is over, so that the cluster's content needs the space.
 * @param {Content} content
 */
function isCompact({ screen, connected }) {
  if (screen.state === "refused") return !screen.text;
  return connected === true && !screen.digits && SETTLED_STATES.includes(screen.state);
}

/**
 * Returns whether the description is below "More". That of a wait says what the PC is waiting for, so it stays visible.
 * @param {Content} content
 */
function isDescriptionFolded(content) {
  return isCompact(content) && content.screen.actions.length > 0 && content.screen.state !== "waiting";
}

/** @param {Action} action */
function isRare({ id, checked }) {
  return id.startsWith("remove") || typeof checked === "boolean";
}

/** @param {Content} content */
function drawStatus(content) {
  const { screen, notice } = content;
  return element(
    "div",
    "distorch-stack",
    element("p", "distorch-headline", isolated(screen.title)),
    ...(isDescriptionFolded(content) ? [] : drawDescription(screen)),
    ...(screen.digits ? [drawDigits(screen.digits)] : []),
    ...(screen.devices ?? []).map(drawDevice),
    ...(screen.progress ? [drawProgress(screen.progress)] : []),
    ...(notice && isCompact(content) ? [element("p", "distorch-limit distorch-notice", notice.text)] : []),
    ...(screen.problems ?? []).map(drawLimit),
  );
}

/**
 * Fills root, and returns the function that updates it.
 * @param {HTMLElement} root
 * @param {Click} click
 * @returns {(content: Content) => void}
 */
function makeView(root, click) {
  const [status, error, description] = [element("div", ""), element("div", ""), element("div", "")];
  const [actions, rareActions] = [element("div", "distorch-actions"), element("div", "distorch-actions")];
  const more = element("details", "", element("summary", "distorch-soft", "More"), description, rareActions);
  const paste = element("button", "distorch-link", "I have a connection line");
  status.role = "status";
  error.role = "alert";
  paste.onclick = askForLine;
  const [copiesText, copiesActions] = [element("div", ""), element("div", "distorch-actions")];
  const copies = element("div", "distorch-copies", copiesText, copiesActions);
  root.append(status, error, actions, more, paste);
  const draw = (/** @type {Action} */ action) => drawAction(action, click);
  const [showActions, showRareActions] = [makeList(actions, draw), makeList(rareActions, draw)];
  const [showCopies, showCopiesActions] = [makeList(copiesText, drawCopies), makeList(copiesActions, draw)];
  const showStatus = makeList(status, drawStatus);
  const showError = makeList(error, (/** @type {string} */ text) =>
    element("p", "distorch-limit distorch-fault", isolated(text)),
  );
  const showDescription = makeList(description, (/** @type {Screen} */ screen) =>
    element("div", "distorch-stack", ...drawDescription(screen)),
  );
  return (content) => {
    const { screen } = content;
    more.hidden = !isCompact(content) || screen.actions.length === 0 || screen.state === "refused";
    const rare = more.hidden ? [] : screen.actions.filter(isRare);
    root.dataset.setupState = screen.state;
    root.classList.toggle("distorch-compact", isCompact(content));
    paste.hidden = content.connected === true || !["new", "external", "failed"].includes(screen.state);
    showStatus([content]);
    showError(content.error ? [content.error] : []);
    showActions(screen.actions.filter((action) => !rare.includes(action) && !action.group));
    const copiesParent = screen.copies?.folded && !more.hidden ? more : root;
    if (copies.parentNode !== copiesParent) (copiesParent === more ? rareActions : actions).after(copies);
    copies.hidden = !screen.copies;
    showCopies(screen.copies ? [screen.copies] : []);
    showCopiesActions(screen.actions.filter((action) => action.group));
    showRareActions(rare);
    showDescription(isDescriptionFolded(content) ? [screen] : []);
  };
}

/**
 * Adds the setup part after the tab's heading, and polls while the tab is visible. It returns a function that stops
 * the polling.
 * @param {HTMLElement} tab
 */
export function mountSetup(tab) {
  const root = element("section", "distorch-setup");
  const show = makeView(root, (id, value) => update({ id, value }));
  root.hidden = true;
  tab.firstElementChild?.after(root);
  let [latest, pending] = [0, 0];

  /** @param {{ id: string, value: string }} [click] */
  async function update(click) {
    const number = ++latest;
    pending++;
    const content = await request(click);
    pending--;
    if (number !== latest) return; // a click has overtaken this poll
    root.hidden = !content;
    if (!content) return;
    show(content);
    if (content.screen.state === "removed") appliedPairing = 0;
    if (content.notice && content.notice.pairing !== appliedPairing) {
      appliedPairing = content.notice.pairing;
      await copyPairingSettings();
    }
  }
  function poll() {
    if (pending === 0 && !document.hidden && tab.offsetParent !== null) update();
  }
  const timer = setInterval(poll, POLL_MILLISECONDS);
  requestAnimationFrame(poll);
  return () => clearInterval(timer);
}

app.registerExtension({
  name: "distorch.setup",
  setup() {
    const href = new URL("setup.css", import.meta.url).href;
    document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href }));
  },
});
