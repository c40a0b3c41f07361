// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { audit, launch, openPage, press, settle, show, signIn } from "./harness/browser.mjs";
import { Cluster, freeAddress, root, until } from "./harness/cluster.mjs";
import { ScriptedCoordinator } from "./harness/scripted.mjs";
import { slowTest } from "./harness/selection.mjs";

let browser;
before(async () => {
  browser = await launch();
});
after(() => browser.close());

const text = (page, shown) => page.getByText(shown).first().waitFor();

async function confirm(page, name, label = name) {
  await press(page, page.getByRole("button", { name }).first());
  await press(page, page.getByRole("dialog").getByRole("button", { name: label }));
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

async function check(page, name) {
  await settle(page);
  assert.deepEqual(await audit(page, name), []);
}

/** Starts and registers scripted ComfyUIs. Their prompts take minutes, so none ends during a test. */
async function addWorkers(t, cluster, names) {
  const program = join(cluster.dir, "comfyui");
  await promisify(execFile)("go", ["build", "-o", program, "./test/support/comfyworker/comfyui"], { cwd: root });
  for (const name of names) {
    const address = await freeAddress();
    const [host, port] = address.split(":");
    const options = { env: { COMFYUI_STEP: "1s" }, stdio: "ignore" };
    const child = spawn(program, [`--listen=${host}`, `--port=${port}`], options);
    t.after(() => child.kill("SIGKILL"));
    await until(`${name} to listen`, () => fetch(`http://${address}/system_stats`).catch(() => false));
    await cluster.command("comfy", "add", `http://${address}`, "--name", name);
  }
}

function readWorkflow() {
  const graph = JSON.parse(readFileSync(join(root, "test/comfyclients/graph.json"), "utf8"));
  graph[3].inputs.steps = 600;
  graph[4].inputs.unet_name = "model.safetensors";
  graph[5].inputs.clip_name = "text.safetensors";
  return graph;
}

test("the queue of a real coordinator can be watched and controlled", async (t) => {
  const api = await freeAddress();
  const cluster = await Cluster.start({
    machines: 0,
    coordinatorArgs: ["--comfy-listen", api],
    coordinatorEnv: { DISTORCH_COMFY_ORDER: "fair" },
  });
  t.after(() => cluster.stop());
  const page = await signIn(browser, cluster);
  t.after(() => page.context().close());
  await press(page, page.getByRole("link", { name: "Queue" }));
  await text(page, "Add a worker to run prompts");

  await addWorkers(t, cluster, ["studio", "den"]);
  await text(page, "The queue is empty, with 2 workers connected.");
  await text(page, "No prompt is queued");

  writeFileSync(join(cluster.dir, "posters.json"), JSON.stringify(readWorkflow()));
  await cluster.command("comfy", "submit", "posters.json", "--seeds", "1..14", "--name", "posters", "--detach");
  await text(page, "2 prompts running and 12 waiting");
  await text(page, "seed 3");
  const body = JSON.stringify({ prompt: readWorkflow() });
  assert.equal((await fetch(`http://${api}/prompt`, { method: "POST", body })).status, 200);
  await text(page, "Clients take turns by weight");
  await text(page, /Step \d+ of 600/);
  await page.waitForFunction(() => document.querySelector(".queue-preview img")?.naturalWidth > 0);
  await check(page, "queue-running");

  await press(page, page.getByRole("button", { name: "Next" }));
  await text(page, "11 to 13 of 13");
  await until("the second page", async () => (await page.locator(".queue-prompts > li").count()) === 3);
  await page.locator(".queue-prompts").getByRole("button").last().click();
  await press(page, page.getByRole("dialog").getByRole("button", { name: "Cancel prompt" }));
  await text(page, "11 to 12 of 12");

  await confirm(page, "Pause posters", "Pause");
  await text(page, "Its batch is paused.");
  await confirm(page, "Pause the queue");
  await text(page, "The queue is paused, with");
  await confirm(page, "Cancel batch posters", "Cancel batch");
  await text(page, "14 cancelled");
  await confirm(page, "Retry posters", "Retry");
  await text(page, "0 of 14 done · 14 waiting");
  await page.locator(".queue-batches").getByText("Waiting", { exact: true }).waitFor();
  await confirm(page, "Resume the queue");
  await text(page, "2 prompts running");
});

/** Starts a minimal S3 service. It answers 500 for the keys that its member fails selects. */
async function startBucket(t) {
  const bucket = { objects: new Map(), fails: () => false };
  const server = createServer(async (request, response) => {
    const url = new URL(request.url, "http://bucket");
    const key = decodeURIComponent(url.pathname).replace(/^\/farm\/?/, "");
    const content = Buffer.concat(await request.toArray());
    const send = (status, body = "") => {
      const headers = { "Content-Length": Buffer.byteLength(body), ETag: '"1"' };
      response.writeHead(status, { ...headers, "Last-Modified": new Date(0).toUTCString() }).end(body);
    };
    if (bucket.fails(key)) return send(500, "<Error><Code>InternalError</Code></Error>");
    if (request.method === "PUT") bucket.objects.set(key, content);
    if (request.method === "DELETE") bucket.objects.delete(key);
    if (request.method === "PUT" || request.method === "DELETE") return send(request.method === "PUT" ? 200 : 204);
    if (bucket.objects.has(key)) return send(200, bucket.objects.get(key));
    return key ? send(404, "<Error><Code>NoSuchKey</Code></Error>") : send(200, "<ListBucketResult/>");
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  bucket.env = {
    DISTORCH_COMFY_S3_BUCKET: "farm",
    DISTORCH_COMFY_S3_ENDPOINT: `http://127.0.0.1:${server.address().port}`,
    DISTORCH_COMFY_S3_REGION: "local",
    AWS_ACCESS_KEY_ID: "test",
    AWS_SECRET_ACCESS_KEY: "test",
    NO_PROXY: "127.0.0.1",
  };
  return bucket;
}

slowTest("the page and the command say why a real queue cannot advance", async (t) => {
  const [api, bucket] = [await freeAddress(), await startBucket(t)];
  const options = { machines: 0, coordinatorArgs: ["--comfy-listen", api], coordinatorEnv: bucket.env };
  const cluster = await Cluster.start(options);
  t.after(() => cluster.stop());
  const page = await signIn(browser, cluster);
  t.after(() => page.context().close());
  await show(page, "#/queue");
  await addWorkers(t, cluster, ["studio"]);
  await text(page, "1 worker connected");
  const wantReason = async (reason) => {
    await page.locator(".troubles").getByText(reason).waitFor();
    assert.match(await cluster.command("comfy", "queue"), reason);
  };

  await cluster.command("comfy", "queue", "pause");
  for (const seed of [1, 2]) {
    const prompt = readWorkflow();
    Object.assign(prompt[3].inputs, { seed, steps: 1 });
    const body = JSON.stringify({ prompt });
    assert.equal((await fetch(`http://${api}/prompt`, { method: "POST", body })).status, 200);
  }
  await wantReason(/Resume it to start the waiting prompts/);

  bucket.fails = () => true;
  await cluster.command("comfy", "queue", "resume");
  await wantReason(/2 prompts cannot continue: .*unreachable.* 500 InternalError/);
  for (const list of [".queue-workers", ".queue-prompts"]) {
    await page.locator(`${list} .bad`).getByText("It waits for storage").waitFor();
  }
  assert.equal(await page.getByText("Ends in").count(), 0);
  await check(page, "queue-blocked");

  bucket.fails = () => false;
  await text(page, "The queue is empty");
  assert.equal(await page.locator(".troubles").count(), 0);
});

test("each fault that blocks a prompt is marked", async (t) => {
  const coordinator = await ScriptedCoordinator.start();
  t.after(() => coordinator.stop());
  const faults = ["no_worker", "storage_full", "storage_unreachable", "storage_error", "etcd_unavailable"];
  const waiting = (reason, position) => [reason, { id: reason, state: "waiting", position, reason, why: `${reason}.` }];
  const prompts = [waiting("unreadable"), ...["batch_paused", ...faults].map((reason, i) => waiting(reason, i + 1))];
  const queue = { available: true, headline: "7 waiting.", waiting: 7, running: 0, troubles: [], shares: [] };
  coordinator.objects = { queue: { queue }, worker: {}, batch: {}, prompt: Object.fromEntries(prompts) };
  const page = await openPage(browser, coordinator.link("/queue"));
  t.after(() => page.context().close());
  await text(page, "batch_paused.");
  assert.deepEqual(
    await page.locator(".queue-prompts .bad").allInnerTexts(),
    [...faults, "unreadable"].map((reason) => `${reason}.`),
  );
});

slowTest("the dialog that cancels a prompt stays when the prompt starts", async (t) => {
  const coordinator = await ScriptedCoordinator.start();
  t.after(() => coordinator.stop());
  const queue = { available: true, headline: "", paused: false, waiting: 1, running: 0, troubles: [], shares: [] };
  coordinator.objects = {
    queue: { queue },
    worker: { den: { name: "den", state: "idle" } },
    prompt: { p1: { id: "p1", state: "waiting" } },
  };
  const page = await openPage(browser, coordinator.link("/queue"));
  t.after(() => page.context().close());
  await press(page, page.getByRole("button", { name: "Cancel prompt p1" }));
  const worker = { den: { name: "den", state: "running", prompt: { id: "p1", state: "running" } } };
  coordinator.change({ queue: { queue: { ...queue, waiting: 0, running: 1 } }, worker }, { prompt: ["p1"] });
  await page.locator(".queue-running").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Cancel prompt" }).click();
  await until("the request", () => coordinator.counts["POST v1/prompts/p1/cancel"] === 1);

  await show(page, "#/history");
  await page.getByRole("dialog").waitFor({ state: "detached" });
});

slowTest("large, troubled and unavailable queues are readable", async (t) => {
  const coordinator = await ScriptedCoordinator.start();
  t.after(() => coordinator.stop());
  const later = (seconds) => new Date(Date.now() + 1000 * seconds).toISOString();
  const expected = (seconds) => ({ end: later(seconds), earliest: later(0.8 * seconds), latest: later(1.3 * seconds) });
  const hostile = "<img src=x>\u202e";
  const worker = { [hostile]: { name: hostile, state: "missing", problem: "connection refused" } };
  for (let i = 1; i < 300; i++) {
    const prompt = {
      id: `prompt-${i}`,
      state: "running",
      client: "render",
      step: i,
      steps: 20,
      expected: expected(40),
    };
    const models = [`${"long-".repeat(20)}.safetensors`];
    const activity = i < 5 ? { state: "running", prompt } : { state: "idle", models };
    worker[`gpu-${i}`] = { name: `gpu-${i}`, device: "NVIDIA GeForce RTX 4090", ...activity };
  }
  const counts = { total: 100_000, waiting: 99_000, running: 4, done: 990, failed: 6, cancelled: 0, retries: 0 };
  const batch = { id: "3fa2", name: hostile, client: "render", state: "running", created: later(-600), ...counts };
  const queue = {
    available: true,
    headline: "4 prompts running and 99000 waiting on 299 workers.",
    paused: false,
    order: "number",
    waiting: 99_000,
    running: 4,
    troubles: [{ level: "error", what: "1 prompt cannot start.", fix: "Add a worker." }],
    shares: [
      { client: "render", weight: 1, waiting: 98_999, running: 4, share: 1, expected: expected(90_000) },
      { client: hostile, weight: 1, waiting: 1, running: 0, share: 0 },
    ],
  };
  const stuck = {
    id: "a; reboot",
    state: "waiting",
    reason: "no_worker",
    why: "No worker has the class Florence2Run.",
  };
  coordinator.objects = {
    queue: { queue },
    worker,
    batch: { [batch.id]: { ...batch, expected_end: later(90_000) } },
    prompt: { [stuck.id]: stuck },
  };
  const page = await openPage(browser, coordinator.link("/queue"));
  t.after(() => page.context().close());
  await text(page, "990 of 100,000 done · 6 failed");
  await text(page, "<img src=x><U+202E>");
  assert.equal(await page.locator("main img").count(), 0);
  assert.equal(await page.locator(".queue-workers > li").count(), 12);
  await check(page, "queue-large");

  await page.getByRole("button", { name: "Cancel prompt a; reboot" }).click();
  assert.match(await page.getByRole("dialog").locator(".command code").innerText(), /cancel\s+PROMPT$/);
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: "Show all 300 workers" }).click();
  await text(page, "gpu-299");

  await show(page, "#/queue?page=1e9");
  await text(page, "98,991 to 99,000 of 99,000");
  await page.getByRole("button", { name: "Try again" }).waitFor(); // This coordinator lacks /v1/prompts.

  const unavailable = { ...queue, available: false, troubles: [], headline: "The queue is not available." };
  coordinator.change({ queue: { queue: unavailable } });
  await text(page, "No coordinator serves the queue");
  assert.equal(await page.locator("main").getByRole("button", { name: /Pause/ }).count(), 0);
  coordinator.change({ queue: { queue: { ...unavailable, off: true } } });
  await text(page, "Share one queue between several ComfyUIs");
});
