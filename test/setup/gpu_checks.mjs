// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// What the scenes of `make test-household` require of queues, of the tab and of the report.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { runScript } from "./gpu_household.mjs";
import { poll } from "./gpu_pc.mjs";

const setback = /^.*distorch: .*(sampled again|itself, because|on ComfyUI's own model|failed).*$/m;
const progressBar = "100%|"; // A sampler prints this to the log.
const maxRoundingShare = 0.1; // This is relative to the difference that another seed makes.

export function countServed(results) {
  return results.filter((result) => result.isServed).length;
}

/** Runs eight prompts of an unchanged template, and returns their results. attic must serve three without a miss. */
export async function checkWarmQueue(household, template) {
  const { results, log, tabs } = await household.runQueue(household.makePrompts(template, 8));
  const { records } = tabs.at(-1).lookahead;
  const recorded = results.map(({ id }) => records.find((record) => record.id === id));
  const account = recorded.map((record) => `\n${record?.machine || "den"}, ${record?.seconds} s: ${record?.reason}`);
  assert.ok(!setback.test(log), `${log.match(setback)?.[0]}${account}`);
  assert.ok(countServed(results) >= 3, `attic served only ${countServed(results)} of 8:${account}`);
  assert.deepEqual(
    recorded.map((record) => record?.machine),
    results.map((result) => (result.isServed ? "attic" : "")),
  );
  return results;
}

/** Returns by how many levels of 8 bits a file differs from ComfyUI's. That must be far less than another seed's. */
export function measureRounding(own, file, otherSeed) {
  const [rounding, scale] = JSON.parse(runScript("compare.py", own, file, otherSeed));
  assert.ok(scale > 1, `another seed changes the result by only ${scale} levels`);
  assert.ok(rounding < maxRoundingShare * scale, `${file} differs from ${own} by ${rounding} levels`);
  return rounding;
}

/**
 * Turns the other GPUs off, and requires ComfyUI alone to repeat a served prompt with equal pixels. The caller turns
 * them on again. The worker must have sampled the template before that prompt.
 */
export async function checkServedPixels(household, template, served) {
  const { den } = household;
  await den.setGPU("token_microseconds=0"); // The next warm-up restores the waits.
  den.call("/settings", { "distorch.useOtherPCs": false });
  await clearCache(den); // It would return the served result.
  // ComfyUI computes the sigmas of a model's first sampling on the CPU, and later ones on the GPU, which rounds exp
  // differently. So ComfyUI must have loaded the models too.
  await household.runQueue(household.makePrompts(template, 1, 2));
  const { results, log } = await household.runQueue([served.prompt]);
  const [alone] = results;
  assert.ok(!alone.isServed && log.includes(progressBar), "ComfyUI has not sampled the prompt itself");
  const [levels] = JSON.parse(runScript("compare.py", alone.file, served.file));
  assert.equal(levels, 0, `${served.file} differs from ${alone.file} by ${levels} levels`);
}

/** Clears ComfyUI's cache, which also drops its models. ComfyUI postpones that while a prompt is queued. */
function clearCache(pc) {
  const logLength = pc.readLog().length;
  pc.call("/free", { free_memory: true });
  return poll("ComfyUI to clear its cache", () => pc.readLog().includes("Using RAM pressure cache", logLength));
}

/** Returns the sentences with which a state of the tab reports trouble. */
export function listTrouble({ screen, lookahead = {}, limits = [], turned_off: turnedOff = [] }) {
  return [
    ...(lookahead.failures ?? []).map((failure) => `${failure.what} ${failure.error}`),
    ...[...(screen.problems ?? []), ...limits].map((problem) => problem.what),
    ...turnedOff,
    screen.text,
    lookahead.note ?? "",
  ];
}

/** Checks that Save a report has a record of each prompt, and a failure with its traceback, but nothing private. */
export function checkReport(household, results, cause, { hasTraceback = true } = {}) {
  const report = household.den.call("/distorch/report");
  for (const { id } of results) assert.ok(report.records.find((record) => record.id === id)?.reason, `no record ${id}`);
  const failure = report.failures.findLast(({ summary, error }) => cause.test(`${summary}. ${error}`));
  assert.ok(failure, `no ${cause} in ${JSON.stringify(report.failures)}`);
  assert.ok(failure.traceback.length || !hasTraceback, `no traceback in ${JSON.stringify(failure)}`);
  const texts = Object.values(results[0].prompt).flatMap(({ inputs }) => (inputs.text?.split ? [inputs.text] : []));
  assert.ok(texts.length);
  for (const secret of [...texts.filter(Boolean), ...readSecrets(household.den)]) {
    assert.ok(!JSON.stringify(report).includes(secret), "the report has a prompt's text or a token");
  }
  return report;
}

/** Returns the connection line that the pairing has given a ComfyUI, and the token in it. */
function readSecrets(pc) {
  const line = readFileSync(join(pc.comfyUI, "user/distorch-setup-connection.txt"), "utf8").match(
    /distorch1\.([\w-]+)/,
  )[1];
  return [line, JSON.parse(Buffer.from(line, "base64url")).t];
}
