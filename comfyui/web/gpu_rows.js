// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's row for each GPU. sidebar/gpu_rows.py decides its content.

import { drawFix, element, isolated, redrawOnChange } from "./sidebar_elements.js";
import { drawButtons, mountKeyed, mountToggle } from "./view.js";

/**
 * @typedef {import("./view.js").Row} Row
 * @typedef {import("./view.js").Press} Press
 * @typedef {(key: string, isOn: boolean) => Promise<boolean>} UseGPU
 */

/** Returns a bar that stays in place, so that its movement can be animated, and the function that updates it. */
function mountProgress() {
  const fill = element("i", "");
  const track = element("div", "distorch-bar", fill);
  const label = element("span", "distorch-soft");
  const timeLeft = element("span", "distorch-time-left");
  const root = element("div", "distorch-progress", track, label, timeLeft);
  track.role = "progressbar";
  track.ariaLabel = "Progress";
  /** @param {import("./view.js").Bar | null} bar */
  function update(bar) {
    root.hidden = !bar;
    if (!bar) return;
    track.classList.toggle("distorch-unknown", bar.fraction === null);
    track.ariaValueNow = bar.fraction === null ? null : String(Math.round(100 * bar.fraction));
    fill.style.width = bar.fraction === null ? "" : `${100 * bar.fraction}%`;
    label.textContent = bar.label;
    timeLeft.textContent = bar.value;
  }
  return { root, update };
}

/**
 * @param {string} key
 * @param {Press} press
 * @param {UseGPU} useGPU
 */
function mountRow(key, press, useGPU) {
  const opener = element("button", "distorch-gpu-name");
  const toggle = mountToggle((isOn) => useGPU(key, isOn));
  const status = element("div", "distorch-gpu-status");
  const progress = mountProgress();
  const details = element("div", "distorch-details");
  const head = element("div", "distorch-gpu-head", opener, toggle.box);
  const root = element("div", "distorch-gpu", head, status, progress.root, details);
  function toggleDetails() {
    opener.ariaExpanded = String(!details.toggleAttribute("hidden"));
  }
  toggleDetails();
  opener.onclick = toggleDetails;
  root.dataset.gpu = key;

  const showName = redrawOnChange(opener, (/** @type {Pick<Row, "name" | "model">} */ { name, model }) => [
    element("b", "", isolated(name)),
    element("span", "distorch-soft", isolated(model)),
  ]);
  const showStatus = redrawOnChange(status, (/** @type {Row["status"]} */ { text, hint, buttons }) => [
    element("div", "", element("p", "", isolated(text)), ...(hint ? [drawFix(hint)] : [])),
    ...drawButtons(buttons, press, toggleDetails),
  ]);
  const showDetails = redrawOnChange(details, (/** @type {Pick<Row, "details" | "folded_buttons">} */ row) => [
    ...row.details.map(drawFix),
    ...drawButtons(row.folded_buttons, press),
  ]);

  /** @param {Row} row */
  function update(row) {
    const lines = [...row.status.details, ...row.details];
    Object.assign(root.dataset, { tone: row.status.tone, status: row.status.code, pcCheck: row.check_state });
    opener.title = `${row.name} ${row.model}`;
    opener.toggleAttribute("disabled", lines.length + row.folded_buttons.length === 0);
    toggle.box.hidden = row.is_on === null;
    toggle.box.ariaLabel = `Use ${row.name}`;
    toggle.update(row.is_on === true);
    showName({ name: row.name, model: row.model });
    showStatus({ ...row.status, bar: null, details: [] });
    progress.update(row.status.bar);
    showDetails({ details: lines, folded_buttons: row.folded_buttons });
  }
  return { root, update };
}

/**
 * Returns the element with the rows, and the function that updates it.
 * @param {Press} press
 * @param {UseGPU} useGPU
 */
export function mountRows(press, useGPU) {
  const root = element("div", "distorch-gpus");
  return { root, update: mountKeyed(root, (key) => mountRow(key, press, useGPU)) };
}
