// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The scene `one-pc` of `make test-household`: a third PC, which has two unequal GPUs and is never paired.

import assert from "node:assert/strict";
import { countServed } from "./gpu_checks.mjs";
import { checkDirectImages, checkOwnLoaderAndPreviews, checkSplitModel, makeAncestralPrompts } from "./gpu_direct.mjs";
import { Household } from "./gpu_household.mjs";
import { poll } from "./gpu_pc.mjs";

// ComfyUI gets the second GPU and calls it cuda:0. For the agent, that is the name of the other GPU.
const models = ["rtx3060", "rtx3090"];
const comfyUIsGPU = 1;
const helpersGPU = 0;
const helper = "loft/cuda:0";

/** Runs a queue of klein. At each poll, the agent must hold nothing on ComfyUI's GPU, and no port may be open. */
function runWatchedQueue(household, count) {
  const pc = household.den;
  return household.runQueue(makeAncestralPrompts(household, count), () => {
    assert.equal(pc.findGPUProcess("worker", comfyUIsGPU), undefined, "the agent has opened ComfyUI's GPU");
    assertClosed(pc);
  });
}

function assertClosed(pc) {
  assert.deepEqual(pc.listNetworkListeners(), ["0.0.0.0:8188"], "only ComfyUI may listen beyond loopback");
}

async function useOwnGPUs(pc) {
  await pc.click("Use this PC's GPUs");
  await poll('"Your GPUs are ready"', () => {
    assertClosed(pc);
    return pc.readScreen().title === "Your GPUs are ready";
  });
  await poll("the agent to release ComfyUI's GPU", () => !pc.findGPUProcess("worker", comfyUIsGPU));
}

/** Returns the tab's entry for the helper, which must be the only GPU beside ComfyUI's. */
function readHelper(pc) {
  const { gpus } = pc.call("/distorch/sidebar").lookahead;
  assert.deepEqual(
    gpus.map(({ name, model, is_local: isLocal }) => [name, model, isLocal]),
    [[helper, "NVIDIA GeForce RTX 3060", true]],
  );
  return gpus[0];
}

/** Turns jobs off, which must end the child and leave only the agent. */
async function checkWithoutJobs(household, findWorker) {
  const pc = household.den;
  pc.call("/settings", { "distorch.directJobs": false });
  await poll("the child to end", () => !findWorker());
  await checkSplitModel(household);
  pc.call("/settings", { "distorch.directJobs": true });
  await household.warmUp("klein", findWorker);
}

/** Gets the Household of the other scenes, and uses only its files. */
export async function onePC(paired) {
  const household = new Household(paired.folder, helper);
  household.den = await paired.createPC("loft", models);
  household.pcs = [household.den];
  const pc = household.den;
  pc.connectTo(pc, "eth1"); // It has a home network, which distorch must leave alone.
  pc.run("ip", "link", "set", "eth1", "up");
  pc.setAddress(12);
  pc.comfyUIsGPU = comfyUIsGPU;
  pc.deviceFlags = ["--cuda-device", String(comfyUIsGPU)];
  pc.env.DISTORCH_AGENT_TORCH_WORKERS = "per-gpu"; // This is the default on Windows. A process can simulate one GPU.
  paired.addModels(pc);
  try {
    await pc.startComfyUI(household.checkout);
    await useOwnGPUs(pc);
    household.keepSingleImagesHere();
    assert.ok(readHelper(pc).is_used);
    const findWorker = () => pc.findGPUProcess("child", helpersGPU);
    await household.warmUp("klein", findWorker);
    const { results } = await runWatchedQueue(household, 8);
    const served = countServed(results);
    assert.ok(served >= 2, `${helper} served only ${served} of 8`);
    assert.ok(findWorker()?.hasWeights, "no child has weights on the other GPU");
    assert.equal(pc.findChild(), undefined, "a child has opened ComfyUI's GPU");
    await checkDirectImages(household, results);
    const ownLoader = await checkOwnLoaderAndPreviews(household);
    await checkWithoutJobs(household, findWorker);

    pc.call("/settings", { "distorch.gpus": { [readHelper(pc).key]: false } });
    await poll("the GPU to be off", () => !readHelper(pc).is_on);
    const { is_used: isUsed, reason } = readHelper(pc);
    assert.ok(!isUsed && reason, "the tab has no reason for the unused GPU");
    assert.equal(countServed((await runWatchedQueue(household, 3)).results), 0);
    const summary = `${helper} served ${served} of 8 with ComfyUI's own pixels, and none when off`;
    return `${summary}; ${ownLoader}`;
  } finally {
    await pc.switchOff();
  }
}
