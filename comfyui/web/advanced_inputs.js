// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Hides the advanced inputs of distorch's loaders on ComfyUI's default canvas. Only "Nodes 2.0" does that by itself.

import { app } from "../../scripts/app.js";

/**
 * Puts a loader's advanced inputs behind Show Advanced in its menu, while they have their default and no link.
 * @param {import("../../scripts/app.js").GraphNode} node
 */
function hideAdvancedInputs(node) {
  const advanced = node.widgets?.filter((widget) => widget.options?.advanced) ?? [];
  const { getLayoutWidgets, onConfigure } = node;
  if (!node.comfyClass?.startsWith("DistorchLoad") || advanced.length === 0 || !getLayoutWidgets) return;
  for (const widget of advanced) {
    const initial = widget.value;
    const isLinked = () => node.inputs.some((input) => input.name === widget.name && input.link != null);
    // This is a getter, because a workflow in the API format sets its values without a hook.
    Object.defineProperty(widget, "advanced", { get: () => widget.value === initial && !isLinked(), set() {} });
  }
  // Newer frontends decide by a stored visibility, which cannot follow a value, and never read that getter.
  for (const name of /** @type {const} */ (["isWidgetVisible", "isWidgetRowVisible"])) {
    const isVisible = node[name];
    if (isVisible) node[name] = (widget) => (node.showAdvanced || !widget.advanced) && isVisible.call(node, widget);
  }
  node.hasAdvancedWidgets = () => advanced.some((widget) => widget.advanced);
  // The canvas would leave a gap for each hidden input.
  node.getLayoutWidgets = () => getLayoutWidgets.call(node).filter((widget) => node.showAdvanced || !widget.advanced);
  const fitHeight = () => node.collapsed || node.setSize([node.size[0], node.computeSize()[1]]);
  fitHeight();
  node.onConfigure = (saved) => {
    onConfigure?.call(node, saved);
    fitHeight();
  };
}

app.registerExtension({ name: "distorch.advancedInputs", nodeCreated: hideAdvancedInputs });
