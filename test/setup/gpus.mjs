// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The program of `make test-household`. It runs the named scenes, or the main ones, in one household.

import { once } from "node:events";
import { resolve } from "node:path";
import { parseArgs } from "node:util";
import { Household } from "./gpu_household.mjs";
import { faultScenes, readmeScenes, scenes, scenesWithOwnPC } from "./gpu_scenes.mjs";

const text = { type: "string" };
const { values: options, positionals } = parseArgs({
  options: {
    comfyui: text,
    archive: text,
    keep: text,
    venv: text,
    packs: text,
    hold: { type: "boolean" },
  },
  allowPositionals: true,
});

const groups = {
  main: Object.keys(scenes).filter((name) => ![...faultScenes, ...readmeScenes].includes(name)),
  faults: faultScenes,
  readme: readmeScenes,
};
const names = (positionals.length ? positionals : ["main"]).flatMap((name) =>
  Object.hasOwn(groups, name) ? groups[name] : name,
);

/** Runs a step, and prints its result and duration. Returns whether it has passed. */
async function report(name, step) {
  const start = performance.now();
  const print = (verdict, detail) => {
    const seconds = String(Math.round((performance.now() - start) / 1000));
    console.log(`${verdict}  ${name.padEnd(20)}${seconds.padStart(4)} s  ${detail ?? ""}`);
  };
  try {
    print("pass", await step());
    return true;
  } catch (error) {
    print("FAIL", error.stack);
    return false;
  }
}

/** Runs scenes in their order, and returns whether all have passed. */
async function runScenes(household, selected) {
  const results = {};
  for (const name of Object.keys(scenes)) {
    for (const [other, waiter] of Object.entries(scenesWithOwnPC)) {
      if (waiter === name) await results[other];
    }
    if (!selected.includes(name)) continue;
    results[name] = report(name, () => scenes[name](household));
    if (!scenesWithOwnPC[name]) await results[name];
  }
  return (await Promise.all(Object.values(results))).every(Boolean);
}

async function hold(household) {
  console.log("The PCs run until you press Ctrl+C. Each has its ComfyUI at 127.0.0.1:8188:");
  for (const pc of household.pcs) console.log(`  ${pc.name}: ${pc.enterCommand} COMMAND`);
  await once(process, "SIGINT");
}

async function main() {
  const unknown = names.filter((name) => !Object.hasOwn(scenes, name));
  if (unknown.length) {
    const choices = Object.keys({ ...groups, ...scenes }).join(", ");
    console.error(`there is no scene ${unknown.join(" or ")}; choose from ${choices}`);
    return 2;
  }
  const household = new Household(resolve(options.keep));
  const isSetUp = await report("set-up", async () => {
    const paths = [options.comfyui, options.archive, options.venv, options.packs];
    household.prepare(...paths.map((path) => path && resolve(path)));
    if (names.some((name) => !scenesWithOwnPC[name] && !readmeScenes.includes(name))) await household.pair();
  });
  const hasPassed = isSetUp && (await runScenes(household, names));
  console.log(`${hasPassed ? "passed" : "FAILED"} in ${Math.round(process.uptime())} s; see ${household.folder}`);
  if (options.hold) await hold(household);
  await household.destroy();
  return hasPassed ? 0 : 1;
}

process.on("SIGTERM", () => process.exit(143)); // The exit handlers end the PCs' programs.
process.exitCode = await main();
