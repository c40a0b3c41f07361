// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Hides the advanced inputs of distorch's nodes on ComfyUI's default canvas. Only "Nodes 2.0" does that by itself.

import { app } from "../../scripts/app.js";

/**
 * Puts a new node's advanced inputs behind Show Advanced in its menu. A loaded node shows them if it uses one.
 * @param {import("../../scripts/app.js").GraphNode} node
 */
function hideAdvancedInputs(node) {
  const advanced = node.widgets?.filter((widget) => widget.options?.advanced) ?? [];
  const { getLayoutWidgets, onConfigure } = node;
  if (!node.comfyClass?.startsWith("Distorch") || advanced.length === 0 || !getLayoutWidgets) return;
  const defaults = advanced.map((widget) => widget.value);
  for (const widget of advanced) widget.advanced = true;
  // The canvas would leave a gap for each hidden input.
  node.getLayoutWidgets = () => getLayoutWidgets.call(node).filter((widget) => node.showAdvanced || !widget.advanced);
  node.setSize([node.size[0], node.computeSize()[1]]);
  node.onConfigure = (saved) => {
    onConfigure?.call(node, saved);
    const linked = node.inputs.filter((input) => input.link != null).map((input) => input.name);
    node.showAdvanced ||= advanced.some((widget, i) => widget.value !== defaults[i] || linked.includes(widget.name));
  };
}

app.registerExtension({ name: "distorch.advancedInputs", nodeCreated: hideAdvancedInputs });
