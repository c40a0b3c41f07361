// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Reads loaders.json, the table of the loaders that the pack can replace. It is data, so that Python can read it too.

/**
 * @typedef {object} Loader
 * @property {string | null} to The pack's class. It is null if ComfyUI's own class works with the cluster's models.
 * @property {Record<string, string>} files The inputs that name files, each with its name in the pack's class.
 * @property {Record<string, unknown>} widgets All widgets in their saved order, which a missing pack cannot report.
 *   Each has the value that asks for nothing, or null if every value is a choice.
 * @property {string} [dtype] The widget that chooses the data type of the computation.
 * @property {string} [extra_weights] The widget that merges a second file into the model.
 * @property {number} [name_output] The slot of an output with the file's name.
 * @property {boolean} [converts_gguf] Its pack changes the tensors of a GGUF file in ways that the cluster does not.
 * @property {string} [plain] For a class of ComfyUI-MultiGPU, the same loader without a choice of devices.
 *
 * @typedef {object} Table
 * @property {Record<string, Loader>} loaders By class. Of two classes for the same files, the earlier one is preferred.
 * @property {Record<string, Record<string, unknown>>} multi_gpu The widgets that ComfyUI-MultiGPU adds to a loader, by
 *   the suffix of the class. Longer suffixes come first.
 */

/** @returns {Promise<Table>} */
export async function fetchTable() {
  const answer = await fetch(new URL("loaders.json", import.meta.url), { cache: "no-cache" });
  if (!answer.ok) throw new Error(`cannot read distorch's loaders.json (${answer.status}); reinstall the node pack`);
  return answer.json();
}

/**
 * Returns the entry of a class, also of one that ComfyUI-MultiGPU derives from a listed class.
 * @param {Table} table
 * @param {string} type
 * @returns {Loader | undefined}
 */
export function findLoader(table, type) {
  if (Object.hasOwn(table.loaders, type)) return table.loaders[type];
  const [suffix, added] = Object.entries(table.multi_gpu).find(([end]) => type.endsWith(end)) ?? [];
  const plain = type.slice(0, -(suffix ?? "").length);
  const base = table.loaders[plain];
  if (!suffix || !base) return undefined;
  const hasComputeDevice = suffix.startsWith("DisTorch2") && !/CLIP/.test(plain);
  const named = Object.entries(added ?? {}).map(([name, value]) => [
    name === "device" && hasComputeDevice ? "compute_device" : name,
    value,
  ]);
  return { ...base, plain, widgets: { ...base.widgets, ...Object.fromEntries(named) } };
}

/**
 * Returns the settings that another loader would lose, as texts such as "weight_dtype fp8_e4m3fn".
 * @param {Record<string, unknown>} values The node's widgets.
 * @param {Record<string, unknown>} neutral The values that ask for nothing.
 * @param {string[]} kept The widgets that the other loader takes over.
 * @returns {string[]}
 */
export function listLostSettings(values, neutral, kept) {
  return Object.entries(values)
    .filter(([name, value]) => !kept.includes(name) && value != null && value !== neutral[name])
    .map(([name, value]) => `${name} ${value}`);
}
