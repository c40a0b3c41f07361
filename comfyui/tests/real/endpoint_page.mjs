// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Uses ComfyUI's page through the worker endpoint. endpoint_page.py sends the settings on standard input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, workerURL, out } = JSON.parse(readFileSync(0, "utf8"));

const node = (class_type, inputs) => ({ class_type, inputs });
const unclosed = {
  1: node("StartLoop", { mode: "simple", "mode.num_iterations": 3, cache_iterations: false }),
  2: node("EmptyImage", { width: 64, height: 64, batch_size: 1, color: ["1", 0] }),
  3: node("ImageInvert", { image: ["2", 0] }),
  4: node("PreviewImage", { images: ["3", 0] }),
};
const closed = {
  ...unclosed,
  5: node("EndLoop", { output_value: ["2", 0], accumulate: true, "terminations.termination0": ["4", 0] }),
  6: node("SaveImage", { images: ["5", 0], filename_prefix: "loop" }),
};

/** Opens a prompt as a workflow, presses Run, and returns the answer to the page's request. */
async function run(page, prompt, name) {
  await page.evaluate(([prompt, name]) => window.app.loadApiJson(prompt, name), [prompt, name]);
  const answer = page.waitForResponse((r) => r.url().endsWith("/api/prompt") && r.request().method() === "POST");
  await page.getByTestId("queue-button").click();
  return answer;
}

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1400, height: 900 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(180_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  const read = async (address) => (await page.request.get(address)).json();
  const statuses = new Map();
  const frames = [];
  const exceptions = [];
  page.on("response", (r) => r.request().method() === "GET" && statuses.set(r.url().replace(url, ""), r.status()));
  page.on("pageerror", (error) => exceptions.push(error.message));
  page.on("websocket", (socket) =>
    socket.on("framereceived", ({ payload }) => typeof payload === "string" && frames.push(JSON.parse(payload))),
  );

  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.waitForFunction(() => window.app?.graph?.nodes.length > 0 && window.app.api.clientId);
  assert.equal(statuses.get("/api/default_workflow"), 200, "the page did not get the worker's default workflow");
  const { system } = await read(`${url}/api/system_stats`);
  const { argv } = (await read(`${workerURL}/api/system_stats`)).system;
  assert.deepEqual(
    system.argv,
    argv.filter((flag) => ["--offline", "--disable-api-nodes"].includes(flag)),
  );

  await page.evaluate(() => {
    window.progressTexts = [];
    window.app.api.addEventListener("progress_text", (event) => window.progressTexts.push(event.detail));
  });
  const accepted = await run(page, closed, "closed");
  assert.equal(accepted.status(), 200, await accepted.text());
  const { prompt_id: id } = await accepted.json();
  const { workflow_id: workflowID } = accepted.request().postDataJSON().workflow_metadata;
  await page.waitForFunction(() => window.app.nodeOutputs["6"]?.images.length && !window.app.runningNodeId);
  while (!frames.some(({ type, data }) => type === "executing" && data.node === null)) await page.waitForTimeout(100);

  const untagged = frames.filter(({ data }) => data.prompt_id === id && data.workflow_id !== workflowID);
  assert.deepEqual(untagged, [], "messages lack the workflow's id");
  const lastText = (await page.evaluate(() => window.progressTexts)).at(-1);
  assert.deepEqual([lastText.nodeId, lastText.text, lastText.prompt_id], ["1", "Iteration 3 / 3", id]);
  const job = await read(`${url}/api/jobs/${id}`);
  assert.equal(job.status, "completed");
  assert.equal(job.outputs["6"].images.length, 3);
  assert.deepEqual(
    Object.values(job.execution_meta)
      .map((meta) => meta.display_node)
      .sort(),
    ["4", "4", "4", "6"],
  );
  await page.evaluate(() => window.app.canvas.centerOnNode(window.app.graph.getNodeById(6)));
  await page.waitForFunction(() => window.app.graph.getNodeById(6).imgs?.[0]?.naturalWidth === 64);
  if (out) await page.screenshot({ path: join(out, "endpoint-loop.png") });

  const refused = await run(page, unclosed, "unclosed");
  assert.equal(refused.status(), 400);
  assert.equal((await refused.json()).node_errors["1"].errors[0].extra_info.loop_error_type, "loop_start_without_end");
  await page.waitForFunction(() => window.app.graph.getNodeById(1).has_errors);
  if (out) await page.screenshot({ path: join(out, "endpoint-unclosed-loop.png") });

  // The worker has no user data, so a request that fails there too is not the endpoint's fault.
  for (const [path, status] of statuses) {
    if (status < 400) continue;
    assert.equal(status, (await page.request.get(workerURL + path)).status(), `the endpoint does not serve ${path}`);
  }
  assert.deepEqual(exceptions, []);
  const version = await page.evaluate(() => window.__COMFYUI_FRONTEND_VERSION__);
  console.log(
    `ComfyUI ${system.comfyui_version}, front end ${version}: ${statuses.size} requests, and a loop made 3 images`,
  );
} finally {
  await browser.close();
}
