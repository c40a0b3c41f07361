// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The group `readme` of `make test-household`: README's steps from the clone on, with the default settings.

import assert from "node:assert/strict";
import { join } from "node:path";
import { buildProgram, cloneTree, publishTree } from "./clone.mjs";
import { checkServedPixels, countServed, measureRounding } from "./gpu_checks.mjs";
import { Household } from "./gpu_household.mjs";
import { poll } from "./gpu_pc.mjs";
import { runImage } from "./gpu_routes.mjs";

const template = "sdxl";
const queueSteps = 10;
const readyMilliseconds = 600_000; // Each process imports all node packs.

/** Returns a household of new PCs, each with a clone and its program. Only the first one has models. */
async function install(files, helper, modelsByPC) {
  const household = new Household(files.folder, helper);
  const origin = join(files.folder, "origin.git");
  publishTree(origin);
  for (const [name, models] of Object.entries(modelsByPC)) {
    const pc = await files.createBarePC(name, models);
    const terminal = { cwd: join(pc.comfyUI, "custom_nodes") };
    cloneTree(origin, terminal);
    buildProgram(terminal);
    household.pcs.push(pc);
  }
  [household.den] = household.pcs;
  household.den.clientID = "page";
  files.addModels(household.den);
  return household;
}

/** Runs README's queue twice, and then one image. It compares both kinds of result with those of ComfyUI alone. */
async function makeImages(household) {
  const { den, helper } = household;
  await household.setSpeed(template);
  await household.runQueue(household.makePrompts(template, 8, queueSteps));
  const { results } = await household.runQueue(household.makePrompts(template, 8, queueSteps));
  const explain = () => JSON.stringify(household.readTab().lookahead.records.slice(-8), ["machine", "reason"]);
  assert.ok(countServed(results) >= 3, `${helper} served only ${countServed(results)} of 8: ${explain()}`);
  const { headline, detail } = household.readTab().last_queue;
  assert.match(headline, /times as fast as ComfyUI alone/, detail);

  const [single] = household.makePrompts(template, 1);
  const shared = await runImage(household, single);
  // On a busy machine, the short refiner may not wait for its partner.
  assert.match(shared.route, /^together/, explain());
  assert.equal(den.readLog().match(/\(IMPORT FAILED\).*/g), null);
  assert.deepEqual(household.readTab().lookahead.failures, []);

  const served = results.findLast((result) => result.isServed);
  await checkServedPixels(household, template, served);
  const [ownSingle] = await den.awaitFiles(den.queue([single]));
  const levels = measureRounding(ownSingle, shared.file, served.file).toFixed(2);
  const queue = `${helper} served ${countServed(results)} of 8 with ComfyUI's own pixels; ${headline}`;
  return `${queue}; a shared image differs by ${levels} levels`;
}

/** Starts the ComfyUIs, presses the tab's buttons, waits for a title, and makes the images. */
async function followSteps(household, title, pressButtons) {
  try {
    await Promise.all(household.pcs.map((pc) => pc.startComfyUI(household.checkout)));
    await pressButtons();
    await poll(`"${title}"`, () => household.den.readScreen().title === title, readyMilliseconds);
    return await makeImages(household);
  } finally {
    await Promise.all(household.pcs.map((pc) => pc.switchOff()));
  }
}

/** Gets the Household of the other scenes, and uses only its files. So does readmeTwoPCs. */
export async function readmeOnePC(files) {
  const household = await install(files, "study/cuda:1", { study: ["rtx3060", "rtx3060"] });
  const { den } = household;
  den.env.DISTORCH_AGENT_TORCH_WORKERS = "per-gpu"; // A process can simulate one GPU.
  return followSteps(household, "Your GPUs are ready", () => den.click("Use this PC's GPUs"));
}

export async function readmeTwoPCs(files) {
  const household = await install(files, "cellar", { office: ["rtx3060"], cellar: ["rtx3060"] });
  const [office, cellar] = household.pcs;
  office.connectTo(cellar);
  office.setAddress(10);
  cellar.setAddress(11);
  return followSteps(household, "Your PCs are ready", async () => {
    await office.click("Add a PC");
    await cellar.click("Share this GPU");
    for (const pc of household.pcs) await pc.click("The digits match");
    await cellar.click("Allow ComfyUI jobs");
  });
}
