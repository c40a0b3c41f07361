// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The scenes of `make test-household`, in their order. Each gets the Household, and returns a line about its result.

import assert from "node:assert/strict";
import { runScript } from "./gpu_household.mjs";

const setback = /^.*distorch: .*(sampled again|itself, because|continued on ComfyUI's own model|failed).*$/m;
const maxRoundingShare = 0.1; // This is relative to the difference that another seed makes.

/** Has attic copy and load the models of a template. */
async function warmUp(household, template) {
  await household.setSpeed(template);
  await household.runQueue(household.makePrompts(template, 1, 5));
  await household.awaitWarm();
}

/** Runs a queue of eight, and returns its results. attic must serve at least three, without a miss. */
async function runWarmQueue(household, prompts) {
  const { results, log } = await household.runQueue(prompts);
  assert.equal(log.match(setback)?.[0], undefined);
  assert.ok(countServed(results) >= 3, `attic served only ${countServed(results)} of ${results.length}`);
  return results;
}

function countServed(results) {
  return results.filter((result) => result.isServed).length;
}

/** Repeats a served prompt in ComfyUI alone, and returns the difference in levels of 8 bits. */
async function compareWithComfyUI(household, results) {
  const { den } = household;
  const served = results.find((result) => result.isServed);
  const otherSeed = results.find((result) => !result.isServed);
  den.call("/settings", { "distorch.useOtherPCs": false });
  try {
    den.call("/free", { free_memory: true }); // ComfyUI's cache would return the served result.
    const [alone] = (await household.runQueue([served.prompt])).results;
    assert.ok(!alone.isServed);
    const [rounding, scale] = JSON.parse(runScript("compare.py", alone.file, served.file, otherSeed.file));
    assert.ok(scale > 1, `another seed changes the result by only ${scale} levels`);
    assert.ok(rounding < maxRoundingShare * scale, `${served.file} differs from ${alone.file} by ${rounding} levels`);
    return `${rounding.toFixed(2)} levels from ComfyUI's result (another seed: ${scale.toFixed(0)})`;
  } finally {
    den.call("/settings", { "distorch.useOtherPCs": true });
  }
}

async function runTemplate(household, template) {
  await warmUp(household, template);
  const results = await runWarmQueue(household, household.makePrompts(template, 8));
  return `attic served ${countServed(results)} of 8, ${await compareWithComfyUI(household, results)}`;
}

export const scenes = {
  sdxl: (household) => runTemplate(household, "sdxl"),
  klein: (household) => runTemplate(household, "klein"),
  wan: (household) => runTemplate(household, "wan"),
};
