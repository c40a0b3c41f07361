// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The scenes of `make test-household` about routes. Each route's image is compared with ComfyUI's own.

import assert from "node:assert/strict";
import { copyFileSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { measureRounding } from "./gpu_checks.mjs";
import { runScript } from "./gpu_household.mjs";
import { poll } from "./gpu_pc.mjs";

const steps = 4;
const withWorkflow = { extra_pnginfo: { workflow: { nodes: [], extra: {} } } };

export function chooseRoute({ den }, route) {
  den.call("/settings", { "distorch.route": route });
}

/** Runs one prompt, and returns its file and the route of each sampler in ComfyUI's history. */
export async function runImage({ den }, prompt, onPoll = undefined) {
  const { prompt_id: id } = den.call("/prompt", { prompt, extra_data: withWorkflow });
  const [file] = await den.awaitFiles([id], onPoll);
  const { samplers, warning } = den.call(`/history/${id}`)[id].distorch;
  const routes = new Set(Object.values(samplers).map(({ route }) => route));
  return { file, route: [...routes].join(" and "), warning };
}

async function expectRoute(household, prompt, route, onPoll = undefined) {
  const result = await runImage(household, prompt, onPoll);
  const { note, records } = household.readTab().lookahead;
  assert.equal(result.route, route, `${records.at(-1)?.reason}. ${note}`);
  return result.file;
}

/** Runs a step with a choice of the menu. */
async function withRoute(household, route, step) {
  chooseRoute(household, route);
  try {
    return await step();
  } finally {
    chooseRoute(household, "automatic");
  }
}

/** Returns ComfyUI's own images of a new prompt and of another seed. */
function makeOwnImages(household, template) {
  const [prompt, other] = household.makePrompts(template, 2, steps);
  return withRoute(household, "here", async () => ({
    prompt,
    own: await expectRoute(household, prompt, "here"),
    otherSeed: await expectRoute(household, other, "here"),
  }));
}

/** Makes one seed on each route of the menu, and then repeats attic's image with Automatic. */
export async function routes(household) {
  const { den } = household;
  const levels = [];
  for (const template of ["sdxl", "klein"]) {
    await household.warmUp(template);
    const { prompt, own, otherSeed } = await makeOwnImages(household, template);
    const shared = await withRoute(household, "together", () => expectRoute(household, prompt, "together"));
    const picked = await withRoute(household, "attic", () => expectRoute(household, prompt, "elsewhere"));
    levels.push(...[shared, picked].map((file) => measureRounding(own, file, otherSeed).toFixed(2)));
    assert.ok(readFileSync(picked).includes("distorch_samplings") && !readFileSync(picked).includes("attic"));

    await expectRoute(household, household.makePrompts(template, 1, steps)[0], "here");
    await poll("den's agent to leave ComfyUI's GPU", () => !den.findGPUProcess("worker")?.hasWeights, 10_000);
    den.call("/free", { free_memory: true });
    const repeated = await expectRoute(household, prompt, "elsewhere");
    assert.deepEqual(JSON.parse(runScript("compare.py", picked, repeated)), [0]);
  }
  return `together and on attic, images differ from ComfyUI's by ${levels.join(", ")} levels; picked ones return`;
}

/** Fills den's GPU, so that ComfyUI's own model runs out of memory in the middle of a prompt. */
export async function outOfMemory(household) {
  const { den } = household;
  await household.warmUp("sdxl");
  const { otherSeed } = await makeOwnImages(household, "sdxl");
  const [failing, next] = household.makePrompts("sdxl", 2, steps);
  const logLength = den.readLog().length;
  await den.setGPU(`held_mib=${den.readFreeMemory()}`);
  let restarted;
  try {
    restarted = await expectRoute(household, failing, "elsewhere");
    await expectRoute(household, next, "elsewhere");
  } finally {
    await den.setGPU("held_mib=0");
  }
  const log = den.readLog().slice(logLength);
  assert.equal(log.split("the prompt restarted on attic").length - 1, 1, "only the first prompt may try den");
  den.call("/distorch/retry", {});
  const own = await withRoute(household, "here", () => expectRoute(household, failing, "here"));
  const levels = measureRounding(own, restarted, otherSeed).toFixed(2);
  return `the failed prompt restarted on attic, ${levels} levels from ComfyUI's result, and the next prompt began there`;
}

/** Runs a checkpoint that only attic has. attic is away for a while, and the prompt waits for it. */
export async function remoteFile(household) {
  const { den, attic } = household;
  const { prompt, own, otherSeed } = await makeOwnImages(household, "sdxl");
  const { inputs } = Object.values(prompt).find((node) => node.class_type === "CheckpointLoaderSimple");
  const name = `only_attic_${inputs.ckpt_name}`;
  const folder = join(attic.comfyUI, "models/checkpoints");
  copyFileSync(join(folder, inputs.ckpt_name), join(folder, name));
  inputs.ckpt_name = name;
  await poll("ComfyUI's menu to list attic's file", () =>
    JSON.stringify(den.call("/object_info/CheckpointLoaderSimple")).includes(name),
  );
  const levels = measureRounding(own, await expectRoute(household, prompt, "elsewhere"), otherSeed);

  attic.run("ip", "link", "set", "eth0", "down");
  let waiting;
  const reconnect = () => {
    if (waiting) return;
    waiting = household.readTab().limits?.find(({ fix }) => /^Waiting for attic/.test(fix));
    if (waiting) attic.setAddress(11);
  };
  for (const node of Object.values(prompt)) if (node.inputs.noise_seed) node.inputs.noise_seed += 1000;
  await expectRoute(household, prompt, "elsewhere", reconnect).finally(() => waiting || attic.setAddress(11));
  assert.ok(waiting, "the tab has not named the absent PC");
  return `attic's file ran at the first Run, ${levels.toFixed(2)} levels from ComfyUI's result, and outlasted an outage`;
}
