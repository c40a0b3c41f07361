// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Unticks one of two packs in web/setup_packs.js's question, and prints the answer that each button stores.

import { readFileSync } from "node:fs";

const boxes = {};
const buttons = {};
const answers = {};
let answer;

function element(tag, _classes, box, name) {
  if (tag === "label") boxes[name] = box;
  return { toggleAttribute: () => {} };
}

Object.assign(globalThis, {
  allowPacks: (allowed) => Object.assign(answer, { allowed }),
  declinePacks: (declined) => Object.assign(answer, { declined }),
  document: { createElement: () => ({}) },
  drawButton: (text, action) => Object.assign(buttons, { [text]: action }),
  element,
  isolated: (text) => text,
  redrawOnChange: (_parent, draw) => draw,
});
const source = readFileSync(new URL("../web/setup_packs.js", import.meta.url), "utf8").replace(/^import [^;]*;/gm, "");
const { mountPackQuestion } = await import(`data:text/javascript,${encodeURIComponent(source)}`);
mountPackQuestion().update({ unanswered: ["ticked", "unticked"] });
boxes.unticked.checked = false;
for (const [text, click] of Object.entries(buttons)) {
  answer = {};
  await click();
  answers[text] = answer;
}
console.log(JSON.stringify(answers));
