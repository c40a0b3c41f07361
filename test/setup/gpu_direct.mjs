// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// What `make test-household` requires of jobs, and the scenes about attic's consent and its guest.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { join } from "node:path";
import { countServed, measureRounding } from "./gpu_checks.mjs";
import { runScript } from "./gpu_household.mjs";
import { poll, scripts } from "./gpu_pc.mjs";
import { chooseRoute, runImage } from "./gpu_routes.mjs";
import { python } from "./household.mjs";

const steps = 8;

/** Returns prompts of klein whose sampler draws noise on the GPU, where two models of GPU have different numbers. */
export function makeAncestralPrompts(household, count) {
  const prompts = household.makePrompts("klein", count, steps);
  const selectors = prompts.flatMap(Object.values).filter((node) => node.class_type === "KSamplerSelect");
  assert.ok(selectors.length, "the template has another sampler; update the scene");
  for (const { inputs } of selectors) inputs.sampler_name = "euler_ancestral";
  return prompts;
}

/** Requires a served image, ComfyUI's own, that of Run on and that of the workflow's check to have equal pixels. */
export async function checkDirectImages(household, results) {
  const { den, helper } = household;
  const served = results.find((result) => result.isServed);
  const run = async (extra) => {
    const { prompt_id: id } = den.call("/prompt", { prompt: served.prompt, extra_data: extra });
    return (await den.awaitFiles([id]))[0];
  };
  const chosen = await run({ distorch_run_on: helper });
  const line = `this prompt was sampled on ${helper}, which may round`;
  await poll("Run on to use the child", () => den.readLog().includes(line), 5000);
  const own = await run({ distorch_check: [] });
  const { problem, rows } = den.call("/distorch/workflow-check");
  assert.equal(problem, "");
  assert.deepEqual([rows[1].name, rows[1].text], [helper, "Every pixel is equal."], JSON.stringify(rows[1]));
  assert.deepEqual(JSON.parse(runScript("compare.py", own, served.file, chosen)), [0, 0]);
}

/** Requires the helper to compute a LoRA on fp8 weights, which its agent cannot, and to show live previews. */
export async function checkOwnLoaderAndPreviews(household) {
  const { den, helper } = household;
  const [plain] = household.makePrompts("klein", 1, steps);
  const [loader] = Object.entries(plain).find(([, node]) => node.class_type === "UNETLoader");
  plain[loader].inputs.weight_dtype = "fp8_e4m3fn";
  const inputs = { model: ["fp8", 0], lora_name: "klein-style.safetensors", strength_model: 1 };
  const styled = { ...plain, fp8: plain[loader], [loader]: { class_type: "LoraLoaderModelOnly", inputs } };
  const [withoutLoRA] = await den.awaitFiles(den.queue([plain]));
  const [own] = await den.awaitFiles(den.queue([styled]));
  const body = { prompt: styled, extra_data: { distorch_run_on: helper, preview_method: "latent2rgb" } };
  const { id, previews } = JSON.parse(den.run(python, join(scripts, "count_previews.py"), JSON.stringify(body)));
  const [chosen] = await den.awaitFiles([id]);
  const samplers = Object.values(den.call(`/history/${id}`)[id].distorch.samplers);
  assert.deepEqual(samplers, [{ route: "elsewhere", gpus: [helper], engine: "comfyui" }]);
  assert.ok(previews >= steps / 2, `${steps} steps had only ${previews} previews`);
  const [error, effect] = JSON.parse(runScript("compare.py", own, chosen, withoutLoRA));
  assert.ok(error < effect / 3, `the image differs by ${error}, and the LoRA's effect is ${effect}`);
  return `${previews} previews of ${steps} steps, and a LoRA on fp8 weights within ${error.toPrecision(2)} levels`;
}

/** Requires a prompt that ComfyUI has computed to have equal pixels if the menu sends it to the helper. */
async function checkDirectRoute(household, results) {
  const own = results.find((result) => !result.isServed);
  chooseRoute(household, household.helper);
  const { file, route } = await runImage(household, own.prompt).finally(() => chooseRoute(household, "automatic"));
  assert.deepEqual([route, JSON.parse(runScript("compare.py", own.file, file))], ["elsewhere", [0]]);
}

/** Cancels a prompt after its first step. ComfyUI's cached nodes then keep a part of that sampling's state. */
async function cancelSampling(household, extra) {
  const { den } = household;
  const [prompt] = household.makePrompts("klein", 1, 3 * steps);
  const logLength = den.readLog().length;
  const { prompt_id: id } = den.call("/prompt", { prompt, extra_data: extra });
  const hasLocalStep = () => / [1-9]\d*\/\d+ \[/.test(den.readLog().slice(logLength)); // This is its progress bar.
  await poll("the first step", () => hasLocalStep() || den.call("/distorch/sidebar").lookahead.prompts[0]?.step);
  den.call("/interrupt", {});
  await poll("the cancelled prompt's end", () => den.readLog().includes("Prompt executed in", logLength));
  assert.equal(den.call(`/history/${id}`)[id].status.messages.at(-1)[0], "execution_interrupted");
}

/** Requires a helper without a worker to get no queued prompt, and its agent to compute for Run on. */
export async function checkSplitModel(household) {
  const { den, helper } = household;
  const { results } = await household.runQueue(household.makePrompts("klein", 3, steps));
  assert.equal(countServed(results), 0, `${helper} has taken a queued prompt without a worker`);
  const [own, otherSeed] = results;
  const { prompt_id: id } = den.call("/prompt", { prompt: own.prompt, extra_data: { distorch_run_on: helper } });
  const [chosen] = await den.awaitFiles([id]);
  const samplers = Object.values(den.call(`/history/${id}`)[id].distorch.samplers);
  assert.deepEqual(samplers, [{ route: "elsewhere", gpus: [helper], engine: "agent" }]);
  return `Run on differs by ${measureRounding(own.file, chosen, otherSeed.file).toFixed(2)} levels`;
}

/** attic's owner withdraws the consent to jobs, and gives it again. */
export async function declined(household) {
  const { den, attic } = household;
  const readAdvice = () => den.call("/distorch/sidebar").lookahead.gpus[0]?.engine_text ?? "";
  const asksForConsent = () => readAdvice().includes('"Allow ComfyUI jobs"');
  await household.warmUp("klein");
  await attic.click("Allow ComfyUI jobs"); // It is a checkbox now.
  try {
    await poll("the tab to name the fix", () => asksForConsent() && !attic.findChild());
    return `attic took no queued prompt; ${await checkSplitModel(household)}`;
  } finally {
    await attic.click("Allow ComfyUI jobs");
    await poll("attic to take jobs again", () => !asksForConsent());
  }
}

/** It comes last, because attic's own prompt pauses attic for two minutes. */
export async function guest(household) {
  const { den, attic } = household;
  const readEngine = () => den.call("/distorch/sidebar").lookahead.gpus[0] ?? {};
  const listOwnersFiles = () => readdirSync(join(attic.comfyUI, "output"), { recursive: true });
  const ownersFiles = listOwnersFiles();
  const history = attic.call("/history");
  await household.warmUp("klein");
  await cancelSampling(household, {});
  await cancelSampling(household, { distorch_run_on: "attic" });
  const { results } = await household.runQueue(makeAncestralPrompts(household, 8));
  const served = countServed(results);
  assert.ok(served >= 3, `attic served only ${served} of 8. ${readEngine().engine_text}`);
  assert.ok(attic.findChild()?.hasWeights, `no guest child has weights. ${readEngine().engine_text}`);
  await checkDirectImages(household, results);
  await checkDirectRoute(household, results);
  const ownLoader = await checkOwnLoaderAndPreviews(household);
  assert.deepEqual([listOwnersFiles(), attic.call("/history")], [ownersFiles, history]);

  const [prompt] = household.makePrompts("klein", 1, 3 * steps);
  const { prompt_id: id } = den.call("/prompt", { prompt, extra_data: { distorch_run_on: "attic" } });
  await poll("the job's first step", () => den.call("/distorch/sidebar").lookahead.prompts[0]?.step);
  await attic.awaitFiles(attic.queue(household.makePrompts("sdxl", 1, 2 * steps)));
  await den.awaitFiles([id]);
  const { machine, reason } = den.call("/distorch/sidebar").lookahead.records.at(-1);
  assert.deepEqual([machine, /paused/.test(reason)], ["", true], reason);
  await poll("the guest child to end", () => !attic.findChild());
  return `attic served ${served} of 8 with ComfyUI's own pixels, and stopped when its owner pressed Run; ${ownLoader}`;
}
