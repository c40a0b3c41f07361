// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The node menu's entry "Run on worker". The coordinator runs a node whose title ends in " @NAME" on that worker.
// The title is used because it is visible, and because the page saves it in workflows and sends it in prompts.

import { app } from "../../scripts/app.js";

const ASSIGNMENT = /\s+@(\S+)\s*$/;

/**
 * Asks for a worker's name, and assigns the node to it. If the node is selected, the whole selection is assigned.
 * @param {import("../../scripts/app.js").GraphNode} node
 */
async function assignWorker(node) {
  const selected = Object.values(app.canvas?.selected_nodes ?? {});
  const answer = await app.extensionManager?.dialog.prompt({
    title: "Run on worker",
    message: "Type a name from `distorch comfy list`, or * for any worker.",
    defaultValue: ASSIGNMENT.exec(node.title)?.[1] ?? "",
  });
  if (answer == null) {
    return;
  }
  const name = answer.trim().replace(/^[@*]/, "");
  if (/[\s@]/.test(name)) {
    const detail = `"${name}" is not a worker's name, because it contains a space or @.`;
    app.extensionManager?.toast.add({ severity: "error", summary: "distorch", detail, life: 8000 });
    return;
  }
  for (const each of selected.includes(node) ? selected : [node]) {
    each.title = each.title.replace(ASSIGNMENT, "") + (name ? ` @${name}` : "");
    each.setDirtyCanvas(true, true);
  }
}

app.registerExtension({
  name: "distorch.workers",
  getNodeMenuItems: (node) => [{ content: "Run on worker", callback: () => assignWorker(node) }],
});
