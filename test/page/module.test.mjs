// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The hardware guide's module gives the same JSON as the command that it shows. PAGE_TESTS=all compares
// every published model on every example cluster, except that the cluster of 64 nodes gets only some models.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join, resolve } from "node:path";
import { after, test } from "node:test";
import { root } from "./harness/cluster.mjs";
import { exampleCluster, loadPlanner } from "./harness/module.mjs";
import { isFullRun } from "./harness/selection.mjs";

const binary = resolve(process.env.DISTORCH_BIN ?? join(root, "bin/distorch"));
const { ask, recorded } = await loadPlanner();
const folder = mkdtempSync(join(tmpdir(), "distorch-module-"));
after(() => rmSync(folder, { recursive: true }));

/** Returns the answer to a question, after comparing its plan with the output of its command. */
function compareWithCommand(question) {
  const answer = ask({ ...question, stage: "splits" });
  assert.equal(answer.error, undefined);
  writeFileSync(join(folder, "cluster.yaml"), answer.cluster_file);
  const args = [...answer.command.split(" ").slice(1), "-o", "json"];
  const { status, stdout, stderr } = spawnSync(binary, args, { cwd: folder, encoding: "utf8", maxBuffer: 1 << 26 });
  assert.equal(status, answer.fits ? 0 : 4, stderr);
  if (answer.fits) assert.deepEqual(answer.plan, JSON.parse(stdout));
  return answer;
}

// A question about this cluster takes the module about ten seconds, so it gets one model for each kind of search: one
// run of blocks, two runs, and more. The budget cuts the last two short, which both programs must do at the same point.
const largeCluster = "lab-64-nodes.yaml";
const largeClusterModels = ["wan2.1-14b", "chroma", "sd3.5-medium"];
const everyModel = recorded.catalogue.models.map((model) => model.id);
const fullPairs = readdirSync(join(root, "examples/clusters")).flatMap((cluster) =>
  (cluster === largeCluster ? largeClusterModels : everyModel).map((model) => [cluster, model]),
);
const somePairs = [
  ["home-two-pcs-10gbe.yaml", "wan2.1-14b"],
  ["mixed-three-pcs-wifi.yaml", "z-image-turbo"],
];
for (const [cluster, model] of isFullRun ? fullPairs : somePairs) {
  test(`${model} on ${cluster} equals the command`, () => {
    const answer = compareWithCommand({ cluster_file: exampleCluster(cluster), model });
    const isCutShort = cluster === largeCluster && model !== "wan2.1-14b";
    assert.equal(answer.plan?.cut_short !== undefined, isCutShort);
    assert.equal(answer.headline.includes("reached its work limit"), isCutShort);
  });
}

test("a GPU that the catalogue lacks equals the command", () => {
  const other = { name: "Next GPU", memory_bytes: 20 * 2 ** 30, tflops: 120, bandwidth_bytes_per_second: 8e11 };
  const machines = [
    { name: "a", gpus: [other] },
    { name: "b", gpus: [{ device: "rtx3070" }] },
  ];
  compareWithCommand({
    machines,
    network: "10gbps",
    format: "q4_k",
    precision: "exact",
    width: 768,
    steps: 7,
    guidance: true,
  });
});

test("a dropped checkpoint equals the command", () => {
  const path = join(root, "model/arch/testdata/golden/quantised/flux-fp8-mixed/model.safetensors");
  const bytes = readFileSync(path);
  writeFileSync(join(folder, basename(path)), bytes);
  const checkpoint = { name: basename(path), size_bytes: bytes.length, parts: [] };
  const question = { ...recorded.question, format: undefined, checkpoint };
  for (let { read } = ask(question); read.length > 0; { read } = ask(question)) {
    for (const r of read)
      checkpoint.parts.push({ offset: r.offset, data: bytes.toString("base64", r.offset, r.offset + r.bytes) });
  }
  compareWithCommand(question);
});

test("the recorded first answer is the module's", () => {
  assert.deepEqual(ask(recorded.question), recorded.answers.plan);
});

test("a bad question gets an error, and the module goes on", () => {
  assert.match(ask({ width: "wide" }).error.message, /width/);
  assert.match(JSON.parse(globalThis.distorchPlan()).error.message, /JSON string/);
  assert.equal(ask(recorded.question).fits, true);
});
