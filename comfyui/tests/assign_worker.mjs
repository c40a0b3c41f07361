// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Runs the menu entry of web/workers.js in a double of ComfyUI's page. test_transfer.py starts it.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

const [loader, sampler, other] = ["Load", "Sample @old", "me@home"].map((title) => ({ title, setDirtyCanvas() {} }));
const toasts = [];
let extension, answer;
globalThis.app = {
  registerExtension: (e) => (extension = e),
  canvas: { selected_nodes: { 1: loader, 2: sampler } },
  extensionManager: { dialog: { prompt: async () => answer }, toast: { add: (toast) => toasts.push(toast) } },
};
const source = readFileSync(new URL("../web/workers.js", import.meta.url), "utf8").replace(/^import .*$/gm, "");
await import(`data:text/javascript,${encodeURIComponent(source)}`);

async function titlesAfter(node, typed) {
  answer = typed;
  await extension.getNodeMenuItems(node)[0].callback();
  return [loader, sampler, other].map((n) => n.title).join();
}

assert.equal(await titlesAfter(loader, " den "), "Load @den,Sample @den,me@home");
assert.equal(await titlesAfter(other, "@attic"), "Load @den,Sample @den,me@home @attic");
assert.equal(await titlesAfter(other, null), "Load @den,Sample @den,me@home @attic");
assert.equal(await titlesAfter(other, "two words"), "Load @den,Sample @den,me@home @attic");
assert.equal(toasts.length, 1);
assert.equal(await titlesAfter(sampler, "*"), "Load,Sample,me@home @attic");
