// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Adds the models that run without a cluster to the loader's menu. ComfyUI would otherwise report them as missing.

import { app } from "../../scripts/app.js";

/** @typedef {[string[], { distorch_local_models?: string[] }?]} Menu */

app.registerExtension({
  name: "distorch.localModels",
  /**
   * @param {unknown} _
   * @param {{ name: string, input: { required: { model: Menu } } }} definition
   */
  beforeRegisterNodeDef(_, { name, input }) {
    if (name !== "DistorchLoadDiffusionModel") return;
    const [choices, options] = input.required.model;
    choices.push(...(options?.distorch_local_models ?? []).filter((model) => !choices.includes(model)));
  },
});
