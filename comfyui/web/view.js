// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The types of the view that sidebar/view.py sends, and the elements that draw its common parts.

import { drawButton, drawFix, element, isolated, pair, redrawOnChange } from "./sidebar_elements.js";

/**
 * @typedef {"idle" | "ready" | "busy" | "warning" | "fault"} Tone
 * @typedef {{ label: string, action: string, values: string[] }} Button
 * @typedef {{ fraction: number | null, label: string, value: string, is_baseline: boolean }} Bar
 * @typedef {{ tone: Tone, buttons: Button[], details: string[] }} Message
 * @typedef {Message & { title: string, value: string, bars: Bar[], lines: string[] }} Item
 * @typedef {Message & { code: string, text: string, hint: string, bar: Bar | null }} Status
 * @typedef {{ check_state: string, details: string[], folded_buttons: Button[] }} RowDetails
 * @typedef {RowDetails & { key: string, name: string, model: string, status: Status, is_on: boolean | null }} Row
 * @typedef {{ setting: string, label: string, is_on: boolean, hint: string }} Switch
 * @typedef {{ value: string, label: string }} Choice
 * @typedef {{ asks_about_videos: boolean, offers_together: boolean }} Questions
 * @typedef {Questions & { choice: string, choices: Choice[], model: string, is_for_model: boolean }} Menu
 * @typedef {{ title: string, headline: string, comparison?: string[], times: Bar[], details: string[] }} Summary
 * @typedef {Menu & Summary & { is_preview: boolean, place: string, reason: string, warning: string }} Route
 * @typedef {Summary & { text: string, is_queue: boolean }} Gain
 * @typedef {{ title: string, more_files: string, thumbnail: string }} Files
 * @typedef {{ unix_time: number, duration: string, gpus: string, reason: string, warning: string }} Outcome
 * @typedef {Files & Outcome & { key: string }} PastPrompt
 * @typedef {{ key: string, title: string, items: Item[], prompts?: PastPrompt[], badge: string, tone: Tone }} Fold
 * @typedef {{ unanswered: string[], risk: string }} PackQuestion
 * @typedef {{ switch: Switch | null, alerts: Item[], rows: Row[], route: Route | null, gain: Gain | null }} Overview
 * @typedef {{ prepare_next: Switch | null, check: Item | null, links: Button[], folds: Fold[] }} Extras
 * @typedef {{ text: string, tone: string, working_gpus: number }} Icon
 * @typedef {Overview & Extras & { pack_question: PackQuestion, icon: Icon }} View
 * @typedef {(button: Button) => Promise<void>} Press
 */

// For this long after a click, the server's answers may still have the previous value.
export const SETTLE_MILLISECONDS = 3000;

/** @param {Bar} bar */
export function drawBar({ fraction, label, value, is_baseline: isBaseline }) {
  const fill = element("i", isBaseline ? "distorch-baseline" : "");
  const track = element("div", `distorch-bar ${fraction === null ? "distorch-unknown" : ""}`, fill);
  if (fraction !== null) fill.style.width = `${100 * fraction}%`;
  const caption = label || value ? [pair(isolated(label), isolated(value), "distorch-soft")] : [];
  return element("div", "distorch-measure", ...caption, track);
}

/**
 * @param {Button[]} buttons
 * @param {Press} press
 * @param {() => void} [toggleDetails] It handles the action show_details.
 */
export function drawButtons(buttons, press, toggleDetails) {
  const drawn = buttons.map((button) =>
    drawButton(button.label, async () => (button.action === "show_details" ? toggleDetails?.() : await press(button))),
  );
  return drawn.length > 0 ? [element("div", "distorch-actions", ...drawn)] : [];
}

/**
 * @param {Item} item
 * @param {Press} press
 */
export function drawItem({ title, value, tone, bars, lines, buttons, details }, press) {
  const folded = element("div", "distorch-details", ...details.map(drawFix));
  folded.hidden = true;
  const needsButton = details.length > 0 && buttons.every(({ action }) => action !== "show_details");
  const allButtons = needsButton ? [...buttons, { label: "Details", action: "show_details", values: [] }] : buttons;
  const made = element(
    "div",
    "distorch-item",
    pair(isolated(title), element("span", "distorch-soft", isolated(value))),
    ...bars.map(drawBar),
    ...lines.map(drawFix),
    ...drawButtons(allButtons, press, () => folded.toggleAttribute("hidden")),
    folded,
  );
  made.dataset.tone = tone;
  return made;
}

/**
 * Returns a switch, and the function that gives it the server's value.
 * @param {(isOn: boolean) => Promise<boolean>} store It returns whether the value has been stored.
 */
export function mountToggle(store) {
  const box = Object.assign(document.createElement("input"), { type: "checkbox", className: "distorch-toggle" });
  let settledAt = 0;
  box.role = "switch";
  box.onchange = async () => {
    const isOn = box.checked;
    settledAt = Number.POSITIVE_INFINITY;
    const isStored = await store(isOn);
    settledAt = isStored ? performance.now() + SETTLE_MILLISECONDS : 0;
    if (!isStored) box.checked = !isOn;
  };
  /** @param {boolean} isOn */
  function update(isOn) {
    if (performance.now() >= settledAt) box.checked = isOn;
  }
  return { box, update };
}

/**
 * Returns a function that gives parent one child for each value. A child stays while its key does, and so keeps its
 * focus and its open details.
 * @template {{ key: string }} T
 * @param {HTMLElement} parent
 * @param {(key: string) => { root: HTMLElement, update: (value: T) => void }} mount
 * @returns {(values: T[]) => void}
 */
export function mountKeyed(parent, mount) {
  /** @type {Map<string, ReturnType<typeof mount>>} */
  const parts = new Map();
  return (values) => {
    for (const [key, { root }] of parts) {
      if (values.some((value) => value.key === key)) continue;
      root.remove();
      parts.delete(key);
    }
    for (const [i, value] of values.entries()) {
      const part = parts.get(value.key) ?? mount(value.key);
      parts.set(value.key, part);
      part.update(value);
      if (parent.children[i] !== part.root) parent.insertBefore(part.root, parent.children[i] ?? null);
    }
  };
}

/** Returns a headline with a line below it, which unfold to times and details, and the function that updates them. */
export function mountSummary() {
  const summary = element("summary", "");
  const folded = element("div", "distorch-details");
  const root = element("details", "distorch-summary", summary, folded);
  /** @typedef {{ headline: string, text: string, comparison: string[] }} Lines */
  const showSummary = redrawOnChange(summary, (/** @type {Lines} */ lines) => [
    ...(lines.headline ? [element("p", "distorch-headline", isolated(lines.headline))] : []),
    element("p", "distorch-soft", isolated(lines.text)),
    ...lines.comparison.map((line) => element("p", "distorch-soft distorch-comparison", isolated(line))),
  ]);
  const showFolded = redrawOnChange(folded, (/** @type {Pick<Summary, "times" | "details">} */ { times, details }) => [
    ...times.map(drawBar),
    ...details.map(drawFix),
  ]);
  /**
   * @param {Summary} content
   * @param {string} text
   */
  function update({ headline, comparison = [], times, details }, text) {
    root.classList.toggle("distorch-plain", times.length + details.length === 0);
    showSummary({ headline, text, comparison });
    showFolded({ times, details });
  }
  return { root, update };
}
