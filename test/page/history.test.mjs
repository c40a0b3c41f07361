// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { audit, launch, press, settle, show, signIn, tabTo } from "./harness/browser.mjs";
import { Cluster } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

let browser, cluster, page;
/** The commands that the empty view Quality offers for the demo model. */
const offered = [];

before(async () => {
  [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 2 })]);
  page = await signIn(browser, cluster);
  await cluster.deploy();
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const text = (pattern) => page.locator("main").getByText(pattern).first();

test("Quality shows its commands, and then a checked run without a reload", async () => {
  await show(page, "#/quality");
  await text(/distorch run demo .* --check-every/).waitFor();
  assert.deepEqual(await audit(page, "quality-empty"), []);
  offered.push(...(await page.locator(".command code", { hasText: "distorch run" }).allTextContents()));
  await cluster.run("demo", "--steps", "6", "--check-every", "2", "--save-steps", "first");
  await text(/demo is bit-identical to .* in all 3 compared steps/).waitFor();
  await settle(page);
  assert.equal(await page.locator(".quality-identical").count(), 3);
  assert.deepEqual(await audit(page, "quality-identical"), []);
});

slowTest("Quality shows a comparison as a chart and, by keyboard, as a table", async () => {
  await cluster.run("demo", "--steps", "6", "--seed", "7", "--save-steps", "second");
  await assert.rejects(cluster.command("compare", "second", "first", "--tolerance", "0.5"), { code: 1 });
  await text(/“second” differs from “first” by more than the tolerance/).waitFor();
  await settle(page);
  assert.deepEqual(await audit(page, "quality-beyond"), []);
  await tabTo(page, page.getByRole("radio", { name: "Chart" }));
  await page.keyboard.press("ArrowRight");
  await page.getByRole("rowheader", { name: "Step 3" }).waitFor();
  await page.waitForURL(/show=table/);
  await press(page, page.getByRole("link", { name: /demo against/ }));
  await text(/demo is bit-identical/).waitFor();
});

test("Quality shows both renderings, and whether a difference between images is visible", async () => {
  const { files } = await cluster.run("demo", "--steps", "4", "--compare", "--parallel-steps", "--out", "red.png");
  await show(page, "#/quality");
  await text(/With parallel steps, the difference is \w+ visible .* Sampling was/).waitFor();
  await page.getByRole("img", { name: "Difference × 8" }).evaluate((image) => image.decode());
  assert.deepEqual(await audit(page, "quality-rendering"), []);
  await cluster.command("compare", files[0], files[2]);
  await text(/The difference between .* is clearly visible \(PSNR/).waitFor();
  await page.locator(".quality-previews").waitFor({ state: "detached" });
  await text("Worst region").waitFor();
  assert.equal(await page.locator(".quality-chart").count(), 0);
});

test("the commands that Quality offers run on the demo model", async () => {
  assert.equal(offered.length, 2);
  for (const command of offered) {
    const [, ...args] = command.match(/"[^"]*"|\S+/g).map((word) => word.replaceAll('"', ""));
    await cluster.command(...args, "--steps", "5");
  }
});

test("History follows a failover, and keeps its filter in the address", async () => {
  await cluster.deploy("moving", "--split", "layers");
  const [, victim] = JSON.stringify(await cluster.run("moving", "--steps", "1")).match(/"(studio|den)"/);
  await show(page, "#/history");
  await cluster.kill(victim);
  await text(/moving failed over to/).waitFor();
  await text(new RegExp(`Machine ${victim} (stopped answering|left the cluster)\\.`)).waitFor();
  await press(page, page.getByRole("button", { name: /\d+ events/ }).first());
  await page.locator(".history-events li").first().waitFor();
  assert.deepEqual(await audit(page, "history-failover"), []);
  await tabTo(page, page.getByRole("radio", { name: "All" }));
  await page.keyboard.press("ArrowRight");
  await page.waitForURL(/#\/history\?category=failover$/);
  await text(/Machine \w+ joined/).waitFor({ state: "detached" });
});

slowTest("the history survives a killed coordinator without duplicates", async () => {
  await cluster.restart("coordinator");
  const events = await cluster.command("events", "--last", "1000");
  for (const once of ["node studio joined", "node den joined", "demo is placed on .*: first plan"]) {
    assert.equal(events.match(new RegExp(once, "g"))?.length, 1, `${once} in\n${events}`);
  }
  page = await signIn(browser, cluster);
  await show(page, "#/history?category=failover");
  await text(/moving failed over to/).waitFor();
});

slowTest("History pages through many entries, and keeps them while the coordinator is away", async () => {
  for (let i = 0; i < 55; i++) await cluster.command("token", "create", "--client", `client-${i}`);
  await show(page, "#/history?category=access");
  await text(/client client-54 was/).waitFor();
  await press(page, page.getByRole("link", { name: "Older" }));
  await text(/client client-0 was/).waitFor();
  assert.match(page.url(), /category=access&before=[0-9a-f]{24}$/);
  assert.deepEqual(await audit(page, "history-older"), []);
  await cluster.kill("coordinator");
  await page.locator(".shell-stale").waitFor();
  await text(/client client-0 was/).waitFor();
  await cluster.restart("coordinator");
  await page.locator(".shell-stale").waitFor({ state: "detached" });
  page.errors.length = 0; // the failed requests of the outage
});

slowTest("Quality draws equal steps and NaN beside the logarithmic axis", async () => {
  const write = (folder, step, value) => {
    const header = Buffer.from(JSON.stringify({ latent: { dtype: "F32", shape: [1], data_offsets: [0, 4] } }));
    const parts = [new BigUint64Array([BigInt(header.length)]).buffer, new Float32Array([value]).buffer];
    mkdirSync(join(cluster.dir, folder), { recursive: true });
    const data = Buffer.concat([Buffer.from(parts[0]), header, Buffer.from(parts[1])]);
    writeFileSync(join(cluster.dir, folder, `step-${step}.safetensors`), data);
  };
  for (let step = 1; step <= 20; step++) {
    write("fp16", step, step <= 3 ? 1 : step >= 19 ? Number.NaN : 1 + 1e-7 * 2.4 ** (step - 3));
    write("bf16", step, 1);
  }
  await cluster.command("compare", "fp16", "bf16");
  await show(page, "#/quality");
  await text(/has NaN or infinite values in step 19/).waitFor();
  await settle(page);
  const count = (verdict) => page.locator(`.quality-${verdict}`).count();
  assert.deepEqual(await Promise.all(["identical", "differs", "not_finite"].map(count)), [3, 15, 2]);
  assert.deepEqual(await audit(page, "quality-nan"), []);
  await show(page, "#/quality?show=table");
  assert.deepEqual(await audit(page, "quality-table"), []);
});

test("damaged addresses are explained, and markup stays text", async () => {
  await show(page, `#/history?machine=${encodeURIComponent("<img src=x>\u202e")}`);
  await text("No entry matches these filters").waitFor();
  assert.equal(await page.getByLabel("Filter by machine").locator(":checked").textContent(), "<img src=x><U+202E>");
  await show(page, "#/history?before=<b>");
  await text(/before "<b>": want the id of an entry/).waitFor();
  await press(page, page.getByRole("link", { name: "Show the whole history" }));
  await page
    .getByRole("heading", { name: /Today|Yesterday/ })
    .first()
    .waitFor();
  await show(page, "#/quality/nothing");
  await text(/there is no quality report "nothing"/).waitFor();
});
