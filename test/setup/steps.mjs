// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The steps that a user takes in a PC's browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { root, until } from "../page/harness/cluster.mjs";
import { comfyURL, python } from "./household.mjs";

export const modelFile = "my_model.safetensors";

export async function click(pc, name) {
  pc.clicks++;
  await pc.page.getByRole("button", { name, exact: true }).click();
}

export async function openSetupPage(pc) {
  await pc.open(await pc.start([join(root, "bin/distorch"), "setup", "--no-browser"], /http:\/\/127\.\S+(?=\s)/));
}

export async function openTab(pc) {
  pc.clicks++;
  await pc.page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").click();
}

/** Waits for a screen of the setup, and saves a screenshot. */
export async function see(pc, state, text = "") {
  await pc.page.locator(`[data-setup-state=${state}]`, { hasText: text }).waitFor();
  await pc.saveScreenshot(state);
}

/** Waits until both PCs show the same six digits. */
export async function compareDigits(...pcs) {
  for (const pc of pcs) await see(pc, "confirming");
  const texts = await Promise.all(pcs.map((pc) => pc.page.locator("[data-setup-digits]").textContent()));
  const [first, second] = texts.map((text) => text.replace(" ", ""));
  assert.match(first, /^\d{6}$/);
  assert.equal(second, first);
}

/** Installs the node pack with which an image of makeWorkflow takes about 8 s, as on a GPU. */
export function installSlowSteps(pc) {
  cpSync(join(root, "comfyui/tests/real/household/slow_steps.py"), join(pc.comfyUI, "custom_nodes/slow_steps.py"));
}

/** Returns the demo with ComfyUI's own loader. */
export function makeWorkflow() {
  const nodes = JSON.parse(readFileSync(join(root, "comfyui/example_workflows/api/distorch_demo.json"), "utf8"));
  nodes[1] = { class_type: "UNETLoader", inputs: { unet_name: modelFile, weight_dtype: "default" } };
  Object.assign(nodes[5].inputs, { width: 64, height: 64 });
  nodes[6].inputs.steps = 8;
  return nodes;
}

/** Runs in the page. It fits the workflow into the window of README's recording. */
function arrangeNodes() {
  const { graph, canvas } = window.app;
  const places = { 1: [0, 0], 2: [0, 150], 3: [0, 290], 4: [0, 345], 5: [0, 400], 6: [310, 0] };
  Object.assign(places, { 7: [620, 65], 8: [620, 120] }); // below ComfyUI's progress bar
  for (const [id, place] of Object.entries(places)) graph.getNodeById(id).pos = place;
  for (const id of [3, 4, 5, 7]) graph.getNodeById(id).collapse();
  Object.assign(canvas.ds, { scale: 0.9, offset: [450, 140] });
}

async function startQueue(pc, count) {
  await pc.page.evaluate((nodes) => window.app.loadApiJson(nodes, "My workflow"), makeWorkflow());
  await pc.page.evaluate((times) => window.app.queuePrompt(0, times), count);
  await pc.page.evaluate(arrangeNodes);
}

/** Runs a further queue, and saves README's docs/img/comfyui-two-pcs.gif. It has one frame for each second. */
export async function recordReadmeQueue(pc, count) {
  const size = pc.page.viewportSize();
  await pc.page.setViewportSize({ ...size, height: 600 });
  await startQueue(pc, count);
  const frames = [];
  const saveFrame = () => {
    frames.push(join(pc.folder, `frame-${frames.length}.png`));
    return Promise.all([pc.page.screenshot({ path: frames.at(-1) }), sleep(1000)]);
  };
  await until("the queue to end", async () => {
    await saveFrame();
    return pc.page.evaluate(async () => (await (await fetch("/prompt")).json()).exec_info.queue_remaining === 0);
  });
  for (let i = 0; i < 3; i++) await saveFrame(); // The tab then shows this queue's gain.
  await pc.page.setViewportSize(size);
  execFileSync(python, [join(root, "test/setup/animate.py"), join(pc.folder, "comfyui-two-pcs.gif"), ...frames]);
}

/** Queues the workflow in a ComfyUI that has run nothing yet, and returns the sidebar's summary of the queue. */
export async function runQueue(pc, count) {
  await startQueue(pc, count);
  await pc.page.locator(".distorch-gpu", { hasText: /^attic.*queued prompt.*step [3-8]/ }).waitFor();
  await pc.saveScreenshot("working");
  const summary = await pc.page.locator(".distorch-tab [data-last-queue]").innerText();
  await pc.saveScreenshot("finished");
  const history = await pc.page.evaluate(async () => Object.values(await (await fetch("/history")).json()));
  const results = history.map(({ status, prompt }) => `${status.status_str} ${prompt[2][1].class_type}`);
  assert.deepEqual(results, Array(count).fill("success UNETLoader"));
  const [, log] = pc.readLog().split("To see the GUI"); // ComfyUI's own start reports missing optional packages
  assert.ok(log.includes("sampled ahead on attic") && !log.includes("Traceback"), `see ${pc.log}`);
  assert.match(summary, /attic/);
  return summary.replaceAll(/\n+/g, " | ");
}

/** Runs the workflow with Run on attic, which has no worker. Its agent must compute. */
export async function runSplitModel(pc) {
  const body = JSON.stringify({ prompt: makeWorkflow(), extra_data: { distorch_run_on: "attic" } });
  const call = (path, options) =>
    pc.page.evaluate(async (request) => (await fetch(...request)).json(), [path, options]);
  const { prompt_id: id } = await call("/prompt", { method: "POST", body });
  const entry = await until("the prompt to end", async () => (await call(`/history/${id}`, {}))[id]);
  assert.equal(entry.status.status_str, "success");
  assert.deepEqual(Object.values(entry.distorch.samplers), [{ route: "elsewhere", gpus: ["attic"], engine: "agent" }]);
}

/** Opens the dashboard from the tab, which must show both PCs without a sign-in. */
export async function checkDashboard(pc) {
  const [dashboard] = await Promise.all([pc.page.waitForEvent("popup"), click(pc, "Open the dashboard")]);
  await dashboard.getByText("attic").first().waitFor();
  await dashboard.close();
}

/** Clicks Remove from this PC, and confirms. */
export async function remove(pc) {
  const more = pc.page.locator("[data-setup-state] summary");
  if (await more.isVisible()) await more.click();
  await click(pc, "Remove from this PC");
  await see(pc, "removing", "Keys, cluster state");
  await click(pc, "Remove");
  await see(pc, "removed");
}

/** Returns the HTTP status of a click that does not come from the PC's own page. */
export function postClick(pc, { url = comfyURL, header = "Accept: */*" }) {
  const flags = ["--silent", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}"];
  return Number(pc.run("curl", ...flags, "-H", header, "--json", '{"id": "add-pc"}', `${url}/distorch/setup`));
}
