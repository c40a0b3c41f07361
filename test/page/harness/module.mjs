// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Runs the hardware guide's WebAssembly module under Node.js. The site is SITE_DIR or dist/site.

import { existsSync, readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { runInThisContext } from "node:vm";
import { gunzipSync } from "node:zlib";
import { root } from "./cluster.mjs";

const site = resolve(process.env.SITE_DIR ?? join(root, "dist/site"));

/** Starts the module. Returns ask(question), the recorded first answer and the module's gzipped size. */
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
    gzippedBytes: packed.length,
  };
}

/** Returns the text of a file in examples/clusters. */
export function exampleCluster(name) {
  return readFileSync(join(root, "examples/clusters", name), "utf8");
}

/** Returns the module's gzipped size, and its median times in ms to plan the slower of two models. */
export async function measurePlanner(rounds) {
  const { ask, gzippedBytes } = await loadPlanner();
  const medianTime = (cluster, model) => {
    const times = Array.from({ length: rounds }, () => {
      const began = performance.now();
      if (!ask({ cluster_file: exampleCluster(cluster), model }).fits)
        throw new Error(`${model} does not fit on ${cluster}`);
      return performance.now() - began;
    });
    return times.sort((a, b) => a - b)[Math.floor(rounds / 2)];
  };
  const slowest = (cluster) => Math.max(medianTime(cluster, "flux1-dev"), medianTime(cluster, "wan2.1-14b"));
  return {
    gzippedBytes,
    twoMachinesMs: slowest("home-two-pcs-10gbe.yaml"),
    eightMachinesMs: slowest("workshop-eight-hosts.yaml"),
  };
}
