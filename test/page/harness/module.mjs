// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Runs the hardware guide's WebAssembly module under Node.js. The site is SITE_DIR or dist/site.

import { existsSync, readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { runInThisContext } from "node:vm";
import { gunzipSync } from "node:zlib";
import { root } from "./cluster.mjs";

const site = resolve(process.env.SITE_DIR ?? join(root, "dist/site"));

/** Starts the module. Returns ask(question) and the recorded first answer. */
export async function loadPlanner() {
  const file = join(site, "planner.wasm.gz");
  if (!existsSync(file)) throw new Error(`${file} does not exist; run make site`);
  const packed = readFileSync(file);
  runInThisContext(readFileSync(join(site, "wasm_exec.js"), "utf8"));
  const go = new globalThis.Go();
  const { instance } = await WebAssembly.instantiate(gunzipSync(packed), go.importObject);
  go.run(instance);
  return {
    ask: (question) => JSON.parse(globalThis.distorchPlan(JSON.stringify(question))),
    recorded: JSON.parse(readFileSync(join(site, "recorded.json"), "utf8")),
  };
}

/** Returns the text of a file in examples/clusters. */
export function exampleCluster(name) {
  return readFileSync(join(root, "examples/clusters", name), "utf8");
}
