// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The scenes of `make test-household`, in their order. Each gets the Household, and returns a line about its result.
// Household.runQueue also checks in every scene that ComfyUI makes each image, and that den is never paused.

import assert from "node:assert/strict";
import { checkReport, checkServedPixels, checkWarmQueue, countServed, listTrouble } from "./gpu_checks.mjs";
import { declined, guest } from "./gpu_direct.mjs";
import { poll } from "./gpu_pc.mjs";
import { readmeOnePC, readmeTwoPCs } from "./gpu_readme.mjs";
import { outOfMemory, remoteFile, routes } from "./gpu_routes.mjs";
import { onePC } from "./gpu_single_pc.mjs";

const shortSteps = 8; // Scenes with faults shorten the SDXL template to this many steps.

function awaitRest({ den }) {
  return poll("den's agent to release the GPU", () => !den.findGPUProcess("worker"));
}

async function runTemplate(household, template) {
  await awaitRest(household);
  await household.warmUp(template);
  const results = await checkWarmQueue(household, template);
  assert.equal(household.den.findGPUProcess("worker"), undefined, "den's agent has opened the GPU for a queue");
  const served = results.findLast((result) => result.isServed);
  try {
    await checkServedPixels(household, template, served);
  } finally {
    household.den.call("/settings", { "distorch.useOtherPCs": true });
  }
  return `attic served ${countServed(results)} of 8 with ComfyUI's own pixels`;
}

/**
 * Runs a short queue, and waits until the tab names a cause. Returns that sentence, its tab and the results.
 * delayMs is the time for which the pack tolerates that fault by design.
 */
async function expectCause(household, cause, { template = "sdxl", onTab, delayMs = 0 } = {}) {
  const { results, tabs } = await household.runQueue(household.makePrompts(template, 4, shortSteps), onTab);
  const findSentence = (tab) => listTrouble(tab).find((sentence) => cause.test(sentence));
  const readLater = () => [household.readTab()].find(findSentence);
  const tab =
    tabs.find(findSentence) ??
    (await poll(`the tab to say ${cause}`, readLater, delayMs + 60_000).catch((error) => {
      const said = new Set([...tabs, household.readTab()].flatMap(listTrouble));
      throw new Error(`${error.message}; it said: ${[...said].join(" | ")}`);
    }));
  return { sentence: findSentence(tab), tab, results };
}

/** Returns a function for each state of the tab, which calls an action when attic has first made a step. */
function onceAtticSamples(action) {
  let hasActed = false;
  return async ({ lookahead }) => {
    if (hasActed || !lookahead.prompts.some(({ machine, step }) => machine === "attic" && step)) return;
    hasActed = true;
    await action();
  };
}

/** Runs a step while a GPU has a setting of pc.py. */
async function withSetting(pc, name, value, step) {
  await pc.setGPU(`${name}=${value}`);
  try {
    return await step();
  } finally {
    await pc.setGPU(`${name}=${name === "faults" ? "" : 0}`);
  }
}

/** Runs a queue with a fault of a GPU, which the tab must name instead of saying that the PCs are ready. */
function expectFault(household, pc, fault, cause, options) {
  return withSetting(pc, "faults", fault, async () => {
    const outcome = await expectCause(household, cause, options);
    assert.equal(outcome.tab.lookahead.readiness.state, "failed");
    assert.notEqual(household.den.readScreen().title, "Your PCs are ready");
    assert.equal(countServed(outcome.results), 0);
    return outcome;
  });
}

/** Ends the guest as the system does when it lacks RAM, so that the next queue needs a new one. */
async function endGuest({ attic }) {
  process.kill(attic.findChild().pid, "SIGKILL");
  await poll("the guest to end", () => !attic.findChild());
}

/**
 * Runs queues until attic has loaded its models again and serves a prompt. Each scene has its own number of steps,
 * because the forecast for equal prompts would include the loading time of earlier scenes.
 */
async function awaitServing(household, steps) {
  const notes = new Set();
  const onTab = ({ lookahead }) => notes.add(lookahead.note);
  try {
    await poll("attic to serve a prompt", async () => {
      const { results } = await household.runQueue(household.makePrompts("sdxl", 4, steps), onTab);
      return countServed(results);
    });
  } catch (cause) {
    throw new Error(`${cause.message}; the tab has said: ${[...notes].filter(Boolean).join(" | ")}`, { cause });
  }
}

async function rest(household) {
  await awaitRest(household);
  const { lookahead, machines, turned_off: turnedOff } = household.readTab();
  assert.equal(turnedOff, undefined);
  assert.equal(lookahead.readiness.state, "ready");
  assert.deepEqual(
    machines.map((pc) => pc.state),
    ["ready", "ready"],
  );
  assert.deepEqual(
    household.den.listGPUProcesses().map((process) => process.role),
    ["comfyui"],
  );
  assert.ok(household.attic.findChild(), "no guest has tested attic's GPU");
  return "den's GPU has only the context of ComfyUI";
}

async function idleComfyUI(household) {
  const { attic } = household;
  await household.warmUp("sdxl");
  await poll("attic's ComfyUI to unload", () => !attic.findGPUProcess("comfyui").hasWeights);
  await awaitServing(household, 9);
  return "attic's ComfyUI unloaded its weights, and attic served a prompt";
}

async function fullSecondGPU(household) {
  const { attic } = household;
  await household.warmUp("sdxl");
  await endGuest(household);
  const cause = /^attic .*other programs hold the memory of its GPU/;
  const { sentence } = await withSetting(attic, "held_mib", attic.readFreeMemory(), () =>
    expectCause(household, cause),
  );
  await awaitServing(household, 10);
  return sentence;
}

async function kernelError(household) {
  await household.warmUp("sdxl");
  const cause = /attic.*CUDNN_STATUS_EXECUTION_FAILED/;
  const { sentence, results } = await expectFault(household, household.attic, "child-kernel-error", cause);
  checkReport(household, results, /CUDNN_STATUS_EXECUTION_FAILED/);
  return sentence;
}

async function lostPC(household) {
  const { attic } = household;
  await household.warmUp("sdxl");
  const pullCable = onceAtticSamples(() => attic.run("ip", "link", "set", "eth0", "down"));
  const { sentence } = await expectCause(household, /attic is missing/, { onTab: pullCable }).finally(() =>
    attic.setAddress(11),
  );
  await awaitServing(household, 11);
  return sentence;
}

async function childCrash(household) {
  await household.warmUp("sdxl");
  const cause = /child process has crashed.*a signal has ended it/;
  const { sentence, results } = await expectFault(household, household.attic, "child-crash", cause);
  checkReport(household, results, cause, { hasTraceback: false }); // A guest's output stays on its PC.
  return sentence;
}

/**
 * The child hangs after a step, and is ended 10 s after its job is cancelled. If that job ends before the fault acts,
 * a later one hangs that no prompt cancels. The child is then ended after a minute without CPU time.
 */
async function childHang(household) {
  const { den, attic } = household;
  await household.warmUp("sdxl");
  const onTab = onceAtticSamples(() => attic.setGPU("faults=child-hang"));
  const options = { onTab, delayMs: 60_000 };
  const outcome = await expectCause(household, /child process hangs/, options).finally(() => attic.setGPU("faults="));
  assert.notEqual(den.readScreen().title, "Your PCs are ready");
  return outcome.sentence;
}

async function childWithoutGPU(household) {
  await household.warmUp("sdxl");
  await endGuest(household);
  const cause = /busy or unavailable/;
  const { sentence, results } = await expectFault(household, household.attic, "child-no-context", cause);
  checkReport(household, results, cause);
  return sentence;
}

async function missingName(household) {
  await household.restart([household.den], (replace) => {
    for (const file of ["server.py", "execution.py"]) replace(file, /\bqueue_updated\b/g, "announce_queue");
  });
  await poll("den's cluster", () => household.readTab().state === "ready");
  const { sentence, tab, results } = await expectCause(household, /queue_updated/);
  assert.notEqual(tab.screen.title, "Your PCs are ready");
  assert.equal(countServed(results), 0);
  return sentence;
}

async function restart(household) {
  await household.restart(household.pcs);
  await household.awaitReady();
  assert.equal(household.readTab().turned_off, undefined);
  await household.warmUp("sdxl");
  return `attic served ${countServed(await checkWarmQueue(household, "sdxl"))} of 8`;
}

// A scene with its own PC runs beside the scenes after it, which mostly wait for timeouts and compare no speeds. Its
// value is the first scene that must wait for its end, because that one changes ComfyUI's files.
export const scenesWithOwnPC = { "one-pc": "missing-name" };

// These scenes run only if they are named, or with the name "faults".
export const faultScenes = [
  "full-second-gpu",
  "kernel-error",
  "child-crash",
  "child-hang",
  "child-without-gpu",
  "missing-name",
];

// These scenes have their own PCs. They run only if they are named, or with the name "readme".
export const readmeScenes = ["readme-one-pc", "readme-two-pcs"];

export const scenes = {
  "readme-one-pc": readmeOnePC,
  "readme-two-pcs": readmeTwoPCs,
  rest,
  sdxl: (household) => runTemplate(household, "sdxl"),
  klein: (household) => runTemplate(household, "klein"),
  wan: (household) => runTemplate(household, "wan"),
  "one-pc": onePC,
  "idle-comfyui": idleComfyUI,
  "full-second-gpu": fullSecondGPU,
  "kernel-error": kernelError,
  "lost-pc": lostPC,
  routes,
  "out-of-memory": outOfMemory,
  "remote-file": remoteFile,
  "child-crash": childCrash,
  "child-hang": childHang,
  "child-without-gpu": childWithoutGPU,
  "missing-name": missingName,
  restart,
  declined,
  guest,
};
