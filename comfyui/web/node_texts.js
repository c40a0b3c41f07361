// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Before each prompt, late.py sends a blank text to the nodes below which it has shown one. It knows them only by id.
// In another workflow, or after a reload, ComfyUI's page would add an empty box to the node with that id.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

const BLANK = " ";

const nodesWithText = new WeakSet();

/**
 * Records a text for a node, and returns whether it would only add an empty box.
 * @param {{ nodeId: string, text: string }} message
 */
function isNeedless({ nodeId, text }) {
  const node = app.canvas?.graph?.getNodeById(nodeId);
  if (!node) return false;
  if (text !== BLANK) nodesWithText.add(node);
  return !nodesWithText.has(node);
}

app.registerExtension({
  name: "distorch.nodeTexts",
  setup() {
    // A listener cannot stop the event, because the page has added its own listener earlier.
    const dispatch = api.dispatchCustomEvent?.bind(api);
    if (!dispatch) return;
    api.dispatchCustomEvent = (type, detail) =>
      (type === "progress_text" && isNeedless(/** @type {{ nodeId: string, text: string }} */ (detail))) ||
      dispatch(type, detail);
  },
});
