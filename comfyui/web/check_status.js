// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's outcomes of the automatic check. It only draws what checking/status.py returns.

import { api } from "../../scripts/api.js";
import { drawButton, element, isolated, pair } from "./sidebar_elements.js";

/**
 * @typedef {{ name: string, state: string, lines: string[], actions: { id: string, label: string }[] }} Check
 */

/**
 * Posts an action, and returns a sentence about its failure or "".
 * @param {string} pc
 * @param {string} action
 */
async function post(pc, action) {
  try {
    const body = JSON.stringify({ pc, action });
    const answer = await api.fetchApi("/distorch/check-status", { method: "POST", body });
    return answer.ok ? "" : await answer.text();
  } catch {
    return "Nothing has changed: ComfyUI does not answer.";
  }
}

/** @param {Check} check */
function hasFailed({ state }) {
  return !["checked", "unchecked"].includes(state);
}

/** Returns a section for the GPUs that have failed, one for the others, and the function that fills both. */
export function mountChecks() {
  /** @param {Check} check */
  function draw(check) {
    const { name, state, lines, actions } = check;
    const result = element("p", "distorch-soft");
    result.role = "status";
    const buttons = actions.map(({ id, label }) =>
      drawButton(label, async () => result.replaceChildren(await post(name, id))),
    );
    const made = element(
      "div",
      hasFailed(check) ? "distorch-item distorch-limit distorch-fault" : "distorch-item",
      pair(element("b", "", isolated(name)), element("span", hasFailed(check) ? "distorch-warning" : "", state)),
      ...lines.map((line) => element("p", "distorch-soft", isolated(line))),
      ...(buttons.length > 0 ? [element("div", "distorch-actions", ...buttons), result] : []),
    );
    made.dataset.pcCheck = state;
    return made;
  }

  const [alerts, section] = [element("section", ""), element("section", "")];
  let shown = "";
  /** @param {Check[]} checks */
  function update(checks) {
    if (shown === JSON.stringify(checks)) return; // keeps the focus
    shown = JSON.stringify(checks);
    const others = checks.filter((check) => !hasFailed(check));
    alerts.replaceChildren(...checks.filter(hasFailed).map(draw));
    section.replaceChildren(...(others.length > 0 ? [element("h3", "", "Automatic check")] : []), ...others.map(draw));
  }
  return { alerts, section, update };
}
