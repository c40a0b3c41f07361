// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Before each prompt, late.py sends a blank text to the nodes below which it has shown one. It knows them only by id.
// In another workflow, or after a reload, ComfyUI's page would add an empty box to the node with that id.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

const BLANK = " ";

app.registerExtension({
  name: "distorch.nodeTexts",
  setup() {
    const nodesWithText = new WeakSet();
    api.addEventListener(
      "progress_text",
      (event) => {
        const { nodeId, text } = event.detail;
        const node = app.canvas?.graph?.getNodeById(nodeId);
        if (!node) return;
        if (text !== BLANK) nodesWithText.add(node);
        else if (!nodesWithText.has(node)) event.stopImmediatePropagation();
      },
      { capture: true }, // The page's own listener then comes later.
    );
  },
});
