// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's switch, with a checkbox and a button for each GPU other than ComfyUI's own.

import { GPU_CHOICES, post, readSetting, runOn, USE_OTHER_PCS, writeSetting } from "./other_pcs.js";
import { drawButton, element, isolated, redrawOnChange } from "./sidebar_elements.js";

/**
 * @typedef {{ is_local: boolean, is_on: boolean, is_used: boolean, reason: string }} GPUState
 * @typedef {{ engine_text: string, can_retry: boolean }} GPUEngine
 * @typedef {GPUState & GPUEngine & { key: string, name: string, model: string }} GPU
 */

/** @returns {Record<string, unknown>} */
function readChoices() {
  const stored = readSetting(GPU_CHOICES);
  return stored && typeof stored === "object" && !Array.isArray(stored) ? { ...stored } : {};
}

/** @param {GPU} gpu */
function drawGPU(gpu) {
  const { key, name, model, is_local: isLocal, is_on: isOn, is_used: isUsed, reason } = gpu;
  const box = Object.assign(document.createElement("input"), { type: "checkbox", checked: isOn });
  box.onchange = () =>
    writeSetting(GPU_CHOICES, { ...readChoices(), [key]: box.checked }).catch(() => {
      box.checked = isOn;
    });
  // The name is unique, so it tells two GPUs of one model apart.
  const title = element("span", "", element("b", "", isolated(name)), isLocal ? " · this PC" : "");
  const details = [model, isUsed ? gpu.engine_text : reason].filter(Boolean);
  const row = element(
    "div",
    "distorch-gpu",
    element("label", "distorch-switch", box, title),
    ...details.map((text) => element("p", "distorch-soft", isolated(text))),
  );
  if (isUsed && gpu.can_retry) row.append(drawButton("Try ComfyUI's code again", () => post("/distorch/retry", {})));
  row.dataset.gpu = key;
  return row;
}

/** @param {string[]} names The GPUs that can each compute the open workflow. */
function drawRunButtons(names) {
  if (names.length === 0) return [];
  const result = element("p", "distorch-soft");
  result.role = "status";
  const buttons = names.map((name) =>
    drawButton(`Run on ${name}`, async () => result.replaceChildren(isolated(await runOn(name)))),
  );
  return [element("div", "distorch-actions", ...buttons), result];
}

/**
 * Returns the element with the controls, and the function that updates them.
 * @param {HTMLElement} route It is placed below the switch.
 */
export function mountGPUControls(route) {
  const box = Object.assign(document.createElement("input"), { type: "checkbox" });
  box.onchange = () => writeSetting(USE_OTHER_PCS, box.checked);
  const rows = element("div", "");
  const buttons = element("div", "");
  const showRows = redrawOnChange(rows, (/** @type {GPU[]} */ gpus) => gpus.map(drawGPU));
  const showButtons = redrawOnChange(buttons, drawRunButtons);
  const root = element(
    "div",
    "",
    element("label", "distorch-switch", box, "Use my other GPUs"),
    element("p", "distorch-soft", "They compute prompts, and your workflow stays unchanged."),
    route,
    rows,
    buttons,
  );

  /**
   * @param {GPU[]} gpus
   * @param {string[]} names
   */
  function update(gpus, names) {
    box.checked = readSetting(USE_OTHER_PCS) === true;
    const focusedKey = rows.querySelector("[data-gpu]:focus-within")?.getAttribute("data-gpu");
    showRows(box.checked ? gpus : []);
    if (focusedKey) rows.children[gpus.findIndex(({ key }) => key === focusedKey)]?.querySelector("input")?.focus();
    showButtons(box.checked ? names : []);
  }
  return { root, update };
}
