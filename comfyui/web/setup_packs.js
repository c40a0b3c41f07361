// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The last step of setup on a system that cannot fully confine a child: it asks about the unreviewed node packs.

import { allowPacks, declinePacks } from "./other_pcs.js";
import { drawButton, element, isolated, redrawOnChange } from "./sidebar_elements.js";

/** @typedef {{ unanswered?: string[], risk?: string }} Question */

const PURPOSE =
  "To prepare work for your other GPUs, distorch runs a queued prompt's nodes early, in a second process on this PC. " +
  "These packs have not been reviewed for that. A workflow that needs one gains only if you allow it.";

/** @param {Question} question */
function drawQuestion({ unanswered = [], risk = "" }) {
  if (unanswered.length === 0) return [];
  const choices = unanswered.map((name) => ({
    name,
    box: Object.assign(document.createElement("input"), { type: "checkbox", checked: true }),
  }));
  /** @param {string[]} allowed */
  async function answer(allowed) {
    await allowPacks(allowed);
    await declinePacks(unanswered.filter((name) => !allowed.includes(name)));
  }
  const listTicked = () => choices.filter(({ box }) => box.checked).map(({ name }) => name);
  return [
    element(
      "div",
      "distorch-stack",
      element("p", "distorch-headline", "May these node packs run ahead?"),
      element("p", "distorch-soft", PURPOSE),
      ...choices.map(({ name, box }) => element("label", "distorch-switch", box, isolated(name))),
      element("p", "distorch-limit", risk),
      element(
        "div",
        "distorch-actions",
        drawButton("Allow the ticked packs", () => answer(listTicked())),
        drawButton("Allow none", () => answer([])),
      ),
    ),
  ];
}

/** Returns a section that is hidden without a question, and the function that updates it. */
export function mountPackQuestion() {
  const root = element("section", "distorch-setup");
  const show = redrawOnChange(root, drawQuestion);
  root.hidden = true;
  root.toggleAttribute("data-pack-question");
  /** @param {Question} question */
  function update({ unanswered = [], risk }) {
    root.hidden = unanswered.length === 0;
    show({ unanswered, risk });
  }
  return { root, update };
}
