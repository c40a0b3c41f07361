// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The view Planner, against a real coordinator. site.test.mjs covers the parts that need no cluster.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { audit, copyWith, launch, openPage, press, settle, show, signIn } from "./harness/browser.mjs";
import { Cluster, until } from "./harness/cluster.mjs";
import { button, chooseFile, demoCheckpoint, enter, field, figures, twoPCs } from "./harness/planner.mjs";
import { slowTest } from "./harness/selection.mjs";

let browser;
let cluster;
let page;

before(async () => {
  [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 2 })]);
  await cluster.deploy();
  page = await signIn(browser, cluster);
});
after(() => Promise.all([browser?.close(), cluster?.stop()]));

test("it starts from a deployment of this cluster, and tries another machine", async () => {
  await show(page, "#/planner?from=cluster&deployment=demo");
  assert.match(await field(page, "Model").inputValue(), /^cluster_model:/);
  assert.equal(await field(page, "Width").inputValue(), "128");
  assert.equal(await field(page, "GPU 1 of studio").inputValue(), "sim:0");
  assert.equal(await field(page, "Tokens of the prompt").inputValue(), "5");
  assert.match(await page.locator(".planner-answers .command code").textContent(), /128x128,tokens=5/);
  assert.match((await figures(page))[0], /^[\d.]+ m?s$/);

  // The figures depend on this computer's measured speed, so the machines of the question are compared.
  const answered = (machines) =>
    page.waitForResponse((r) => r.ok() && r.request().postDataJSON()?.machines?.length === machines);
  await Promise.all([answered(3), press(page, button(page, "+ Add a machine"))]);
  assert.match((await figures(page))[0], /^[\d.]+ m?s$/);
  assert.match(page.url(), /from=cluster&deployment=demo&keep=\w+&keep=\w+&machine=pc-3&gpu=/);
  assert.deepEqual(await audit(page, "planner-cluster"), []);

  await Promise.all([answered(2), page.goBack()]);
  await field(page, "GPU 1 of pc-3").waitFor({ state: "detached" });
});

test("an exact deployment does not change the precision of the verdict", async () => {
  await show(page, "#/planner");
  assert.equal(await field(page, "Precision").inputValue(), "comfyui");
});

test("another model keeps the request, and the form accepts the sizes that the model does", async () => {
  await show(page, `${twoPCs}&width=640&height=480&frames=17`);
  await field(page, "Model").selectOption("model:flux1-dev");
  await settle(page);
  assert.match(page.url(), /&model=flux1-dev&width=640&height=480&steps=4&negative=no$/);
  await enter(page, "Width", "8192");
  assert.equal(await page.getByRole("alert").count(), 0);
  await enter(page, "Width", "8208");
  assert.match(await page.getByRole("alert").innerText(), /from 16 to 8192/);
  await enter(page, "Width", "640");
});

slowTest("a copied question survives its reader's sign-in", async (t) => {
  await show(page, twoPCs);
  const command = await copyWith(page, button(page, "Copy as a command"));
  const [, view] = /^distorch open --view "(planner\?[^"]+)"$/.exec(command);
  const reader = await signIn(browser, cluster, { args: ["--view", view] });
  t.after(() => reader.context().close());
  await field(reader, "GPU 1 of attic").waitFor();
  assert.equal(await field(reader, "Steps").inputValue(), "4");

  // A tab without a session offers that command too, and keeps its view for a plain link.
  const link = await cluster.link();
  const tab = await openPage(browser, link.split("#")[0] + twoPCs);
  t.after(() => tab.context().close());
  assert.equal(await tab.locator(".command code").textContent(), command);
  await show(tab, `#/history?machine=${encodeURIComponent('"$(id)`id`!1')}`);
  assert.match(await tab.locator(".command code").textContent(), /^distorch open --view "[\w?=%]+"$/);
  await show(tab, twoPCs);
  await tab.goto(link);
  await field(tab, "GPU 1 of attic").waitFor();
});

slowTest("it preselects the machine from which a ComfyUI has connected", async (t) => {
  const own = await signIn(browser, cluster);
  t.after(() => own.context().close());
  const assumption = own.getByText("Assumed, because no ComfyUI has connected");
  const [response] = await Promise.all([own.waitForResponse("**/what-if/cluster"), show(own, "#/planner")]);
  await assumption.waitFor();

  const json = await response.json();
  json.question.comfyui = json.question.machines.at(-1).name;
  await own.route("**/what-if/cluster", (route) => route.fulfill({ json }));
  await show(own, "#/history");
  await show(own, "#/planner?v=1&from=cluster");
  assert.equal(await field(own, "ComfyUI runs on").inputValue(), json.question.comfyui);
  assert.equal(await assumption.count(), 0);
});

test("a slow network is offered a coded state, marked as changing the output", async () => {
  await show(page, twoPCs);
  const text = await page.locator(".planner-approximations").textContent();
  assert.match(text, /Coded state in \d bits Changes the output.*state_bits.*--compare/);
  assert.deepEqual(await audit(page, "planner-approximations"), []);
});

test("a causal model gets the forecast of a stream, which the shown command repeats", async () => {
  await show(page, twoPCs);
  await field(page, "Model").selectOption("model:wan2.1-causal-1.3b");
  await enter(page, "Sink", "0");
  const command = page.locator(".planner-answers .command code", { hasText: "sink=0" });
  const [, ...args] = (await command.textContent()).split(/[\s\\]+/);
  const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Save as a cluster file").click()]);
  await download.saveAs(join(cluster.dir, download.suggestedFilename()));
  const report = JSON.parse(await cluster.command(...args, "-o", "json"));
  const [ordinary, , pipeline] = await figures(page);
  assert.deepEqual([ordinary, pipeline], [report.ordinary.fps.toFixed(1), report.step_pipeline.fps.toFixed(1)]);
  assert.match(await page.locator(".planner-answers").textContent(), /Slower than real time.*Changes the output/);
  assert.deepEqual(await audit(page, "planner-stream"), []);

  await enter(page, "Window", "500");
  await page.getByText("caches for window=500").waitFor();
});

slowTest("an answer that arrives during typing leaves the typed text", async (t) => {
  const own = await signIn(browser, cluster);
  t.after(() => own.context().close());
  await show(own, twoPCs);
  const answers = [];
  let isHeld = true;
  await own.route("**/what-if", async (route) => {
    if (!isHeld) return route.continue();
    const response = await route.fetch();
    answers.push(() => route.fulfill({ response }));
  });
  await field(own, "Model").selectOption("model:wan2.1-causal-1.3b");
  await until("the held answer", () => answers.length > 0);
  isHeld = false;

  await field(own, "Sink").fill("1");
  await Promise.all(answers.map((release) => release()));
  await settle(own);
  assert.equal(await field(own, "Sink").inputValue(), "1");
});

test("the saved cluster file and the shown command give the page's answer", async () => {
  await show(page, twoPCs);
  const [step] = await figures(page);
  const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Save as a cluster file").click()]);
  await download.saveAs(join(cluster.dir, download.suggestedFilename()));
  const [, ...args] = (await page.locator(".planner-answers .command code").textContent()).split(/[\s\\]+/);
  const report = JSON.parse(await cluster.command(...args, "-o", "json"));
  assert.equal(step, `${Number(report.step_seconds.toPrecision(3))} s`);
});

test("the comparison is with ComfyUI on the chosen machine", async () => {
  await show(page, twoPCs.replace("attic&gpu=rtx3090", "attic&gpu=rtx4090"));
  const alone = () => page.getByText("ComfyUI alone takes").textContent();
  assert.equal(await field(page, "ComfyUI runs on").inputValue(), "den");
  const onDen = await alone();
  await field(page, "ComfyUI runs on").selectOption("attic");
  await settle(page);
  assert.match(page.url(), /&comfyui=attic&/);
  assert.match(await page.locator(".page-answer").textContent(), /ComfyUI alone on attic/);
  assert.notEqual(await alone(), onDen);

  await press(page, button(page, "Remove attic"));
  await settle(page);
  assert.doesNotMatch(page.url(), /comfyui=/);
  assert.equal(await alone(), onDen);
});

slowTest("a changed question cancels the old one, whose answer is marked until it is replaced", async () => {
  await show(page, twoPCs);
  const before = await figures(page);
  const held = [];
  const cancelled = [];
  page.on("requestfailed", (request) => cancelled.push(request.postDataJSON()?.steps));
  await page.route("**/v1/what-if", (route) => held.push(route));
  for (const steps of ["6", "8"]) {
    await field(page, "Steps").fill(steps);
    await page.keyboard.press("Enter");
    await until("the request", () => held.at(-1)?.request().postDataJSON().steps === Number(steps));
  }
  await until("the first request to be cancelled", () => cancelled.includes(6));
  assert.match(await page.locator(".planner-result header").innerText(), /Outdated/);
  assert.equal(await page.locator(".planner > [role=status]").textContent(), "");
  assert.equal(await button(page, "Save as a cluster file").getAttribute("aria-disabled"), "true");
  assert.deepEqual(await audit(page, "planner-old"), []);

  await held.at(-1).continue();
  await page.unrouteAll();
  const after = await figures(page);
  assert.equal(after[0], before[0]);
  assert.notEqual(after[1], before[1]);
  assert.equal(await page.getByText("Outdated").count(), 0);
  assert.equal(
    await page.locator(".planner > [role=status]").textContent(),
    (await page.locator(".page-answer").textContent()).replaceAll("\u00a0", " "),
  );
});

slowTest("a failed request keeps the question, and can be repeated", async () => {
  await show(page, twoPCs);
  await page.route("**/v1/what-if", (route) => route.abort());
  await enter(page, "Steps", "12");
  assert.match(await page.getByRole("alert").innerText(), /no answer from/);
  page.errors.length = 0;
  assert.deepEqual(await audit(page, "planner-failed"), []);
  await page.unrouteAll();
  await press(page, button(page, "Try again"));
  await settle(page);
  assert.equal(await page.getByRole("alert").count(), 0);
  assert.equal(await field(page, "Steps").inputValue(), "12");
});

slowTest("the coordinator plans for a chosen checkpoint, and refuses a truncated one", async () => {
  await show(page, twoPCs);
  await chooseFile(page, { name: "cut.safetensors", buffer: readFileSync(demoCheckpoint).subarray(0, 100_000) });
  assert.match(await page.getByRole("alert").innerText(), /Cannot plan for cut\.safetensors/);
  page.errors.length = 0;
  await chooseFile(page, demoCheckpoint);
  assert.equal(await field(page, "Model").inputValue(), "file:demo.safetensors");
  assert.match((await figures(page))[0], /ms$/);
});

slowTest("an unknown deployment gives a notice and the cluster", async () => {
  await show(page, "#/planner?from=cluster&deployment=gone");
  await page.getByText("Cannot start from that deployment.").waitFor();
  assert.equal(await field(page, "GPU 1 of den").inputValue(), "sim:0");
});
