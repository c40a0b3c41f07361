// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The hardware guide, as `make site` builds it, from a static server that has it in a subfolder.

import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { extname, join, resolve } from "node:path";
import { after, before, test } from "node:test";
import { pathToFileURL } from "node:url";
import { audit, copyWith, launch, openPage, press, settle, setVariant, show } from "./harness/browser.mjs";
import { root, until } from "./harness/cluster.mjs";
import { button, chooseFile, demoCheckpoint, enter, field, figures, twoPCs } from "./harness/planner.mjs";
import { slowTest } from "./harness/selection.mjs";

const site = resolve(process.env.SITE_DIR ?? join(root, "dist/site"));
const folder = "/tools/guide/";
const types = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css" };

/** The server holds back the module until this promise resolves. */
let moduleReleased;
const received = [];
const server = createServer(async (request, response) => {
  received.push(`${request.method} ${request.url}`);
  const name = request.url.startsWith(folder) ? request.url.slice(folder.length) || "index.html" : "";
  if (!/^\w[\w.]*$/.test(name) || !existsSync(join(site, name))) return response.writeHead(404).end();
  if (name.includes(".wasm")) await moduleReleased;
  const type = types[extname(name)] ?? "application/octet-stream";
  return response.writeHead(200, { "Content-Type": type }).end(readFileSync(join(site, name)));
});
const requested = [];
let base;
let browser;
let page;

const open = (link) => openPage(browser, link, { bundle: "" });
const notice = () => page.locator(".planner > .troubles").innerText();

before(async () => {
  assert.ok(existsSync(join(site, "index.html")), `${site} has no guide; run make site`);
  await once(server.listen(0, "127.0.0.1"), "listening");
  base = `http://127.0.0.1:${server.address().port}${folder}`;
  browser = await launch();
  page = await open("about:blank");
  page.context().on("request", (request) => requested.push(request.url()));
});
after(async () => {
  await browser?.close();
  server.close().closeAllConnections();
});

test("it shows the recorded answer while the module loads", async () => {
  let release;
  moduleReleased = new Promise((done) => {
    release = done;
  });
  try {
    await page.goto(base);
    assert.match((await figures(page))[0], /^[\d.]+ m?s$/);
    assert.equal(await page.getByText("Loading the planner…").count(), 1);
  } finally {
    release();
  }
  await page.getByText("Computed in this browser").waitFor();
  assert.deepEqual(await audit(page, "guide"), []);
});

slowTest("a network can be tried by keyboard, Back undoes it, and the link shares it", async () => {
  await show(page, twoPCs);
  const before = await figures(page);
  await press(page, page.locator(".planner-networks button").last());
  const after = await figures(page);
  assert.ok(Number.parseFloat(after[0]) < Number.parseFloat(before[0]), `${after[0]} is not faster than ${before[0]}`);
  const link = await copyWith(page, button(page, "Copy link"));

  await page.goBack();
  assert.deepEqual(await figures(page), before);
  await page.goto(link);
  assert.deepEqual(await figures(page), after);
});

test("a damaged address gives a notice and keeps its valid parts", async () => {
  const name = "<img src=x>\u202e";
  await show(
    page,
    `#/planner?v=1&machine=a&gpu=rtx4090*2&gpu=rtx9&ram=-1&steps=7&width=1e99&model=${encodeURIComponent(name)}&%E0%A4`,
  );
  assert.match(await notice(), /“gpu=rtx9”, “ram=-1”, “width=1e99”, “model=<img src=x><U\+202E>” and 1 more/);
  assert.equal(await field(page, "GPU 2 of a").inputValue(), "rtx4090");
  assert.equal(await field(page, "Steps").inputValue(), "7");
  assert.equal(await page.locator("main img").count(), 0);
  assert.match((await figures(page))[0], /^[\d.]+ m?s$/);
});

test("of a checkpoint only the header is read, and other files are refused", async () => {
  await show(page, "#/planner?v=1&machine=a&gpu=rtx3090");
  const demo = readFileSync(demoCheckpoint);
  const refused = [
    ["empty.safetensors", Buffer.alloc(0), /is empty/],
    ["a.png", readFileSync(join(root, "demo/a.png")), /safetensors/],
    ["cut.safetensors", demo.subarray(0, 100_000), /truncated|incomplete|download/],
  ];
  for (const [name, buffer, reason] of refused) {
    await chooseFile(page, { name, buffer });
    const [, message] = (await page.getByRole("alert").innerText()).split(`Cannot plan for ${name}.`);
    assert.match(message, reason);
    assert.doesNotMatch(page.url(), /file=/);
  }

  await page.evaluate(() => {
    const { arrayBuffer } = Blob.prototype;
    window.bytesRead = 0;
    Blob.prototype.arrayBuffer = function () {
      window.bytesRead += this.size;
      return arrayBuffer.call(this);
    };
  });
  await chooseFile(page, demoCheckpoint);
  assert.equal(await field(page, "Model").inputValue(), "file:demo.safetensors");
  assert.match((await figures(page))[0], /ms$/);
  const bytesRead = await page.evaluate(() => window.bytesRead);
  assert.ok(bytesRead > 0 && bytesRead < demo.length / 10, `${bytesRead} of ${demo.length} bytes were read`);
});

slowTest("a dropped file is planned, and a dropped folder is refused", async () => {
  await show(page, "#/planner?v=1&machine=a&gpu=rtx3090&file=other.gguf");
  assert.match(await notice(), /other\.gguf.*Choose or drop the file again/s);
  const devtools = await page.context().newCDPSession(page);
  const drop = async (path) => {
    for (const type of ["dragEnter", "dragOver", "drop"]) {
      await devtools.send("Input.dispatchDragEvent", {
        type,
        x: 600,
        y: 300,
        data: { items: [], files: [path], dragOperationsMask: 1 },
      });
    }
  };
  await drop(join(root, "demo"));
  await page.getByRole("alert").getByText("It is a folder").waitFor();
  assert.deepEqual(await audit(page, "guide-refused"), []);
  await drop(demoCheckpoint);
  await page.waitForURL(/file=demo\.safetensors/);
  await settle(page);
  assert.equal(await field(page, "Model").inputValue(), "file:demo.safetensors");
});

slowTest("a GPU that the catalogue lacks can be described", async () => {
  await show(page, "#/planner?v=1&machine=a&gpu=rtx3090&ram=64");
  await field(page, "GPU 1 of a").selectOption("other");
  const before = await figures(page);
  await enter(page, "GPU name", "Fast & new, *2");
  await enter(page, "TFLOP/s", "200,5");
  assert.match(page.url(), /gpu=Fast\+%26\+new,\+\*2,24GiB,200.5TFLOPS,936GBps/);
  assert.notDeepEqual(await figures(page), before);
  await enter(page, "Memory, GiB", "lots");
  assert.match(await page.getByRole("alert").innerText(), /Enter a number from 1 to 16384/);
  assert.deepEqual(await audit(page, "guide-custom"), []);
});

slowTest("a model that does not fit shows the shortfall and a change that fits", async () => {
  await show(page, "#/planner?v=1&machine=a&gpu=rtx3060-12gb&model=wan2.1-14b&width=1920&height=1088&frames=161");
  assert.equal((await figures(page))[0], "Does not fit");
  assert.match(await page.locator(".planner-figures").innerText(), /weights need [\d.]+\sGiB/);
  assert.deepEqual(await audit(page, "guide-too-large"), []);
  await press(page, button(page, /^Try: /).first());
  assert.match((await figures(page))[0], /^[\d.]+ (s|min)$/);
  assert.equal(await page.locator(".planner-result h2:focus").count(), 1);
});

slowTest("on a phone the answer is visible while the form is edited", async () => {
  await show(page, twoPCs);
  await setVariant(page, { scheme: "light", width: 390 });
  await enter(page, "Width", "640");
  const [step] = await figures(page);
  const summary = page.locator(".planner-summary");
  assert.ok((await summary.innerText()).replaceAll("\u00a0", " ").includes(`${step} per step`));
  for (const label of ["Steps", "GPU 1 of den"]) {
    await field(page, label).focus();
    const [edited, shown] = [await field(page, label).boundingBox(), await summary.boundingBox()];
    assert.ok(
      shown.y >= 0 && shown.y + shown.height <= edited.y && Math.round(edited.y + edited.height) <= 844,
      `${label} at y=${edited.y} and the answer at y=${shown.y} are not both visible`,
    );
  }
  assert.deepEqual(await audit(page, "guide-phone"), []);
});

slowTest("64 machines can be filtered and edited, and their search can be cancelled", async () => {
  const machines = Array.from({ length: 64 }, (_, i) => `machine=lab-${i + 1}&gpu=${i % 2 ? "rtx4090" : "rtx3090"}*2`);
  const worker = page.workers().at(-1);
  await page.goto(`${base}#/planner?v=1&${machines.join("&")}&network=25gbps`);
  await field(page, "Filter by name or GPU").fill("lab-37");
  await button(page, /^lab-37/).click();
  await field(page, "GPU 2 of lab-37").selectOption("rtx5090");
  assert.match(page.url(), /machine=lab-37&gpu=rtx3090&gpu=rtx5090&machine=lab-38/);
  await until("the busy worker to end", () => !page.workers().includes(worker));
  await field(page, "Filter by name or GPU").fill("");
  await page.locator('.planner-result[aria-busy="false"]').waitFor();
  assert.deepEqual(await audit(page, "guide-64"), []);
  await show(page, twoPCs);
  assert.match((await figures(page))[0], /^[\d.]+ s$/);
});

test("it only downloaded its own files, and the module once", () => {
  const files = ["", "planner.wasm.gz", "recorded.json", "site.css", "site.js", "wasm_exec.js", "worker.js"];
  assert.deepEqual(
    [...new Set(received)].sort(),
    files.map((name) => `GET ${folder}${name}`),
  );
  assert.deepEqual(
    requested.filter((url) => !url.startsWith(base)),
    [],
  );
  assert.equal(received.filter((line) => line.includes(".wasm")).length, 1);
  assert.deepEqual(page.errors, []);
});

slowTest("without WebAssembly it says so, and keeps the recorded answer", async () => {
  const other = await open("about:blank");
  await other.addInitScript(() => delete window.WebAssembly);
  await other.goto(base);
  await other.getByText("WebAssembly is unavailable").waitFor();
  assert.match((await figures(other))[0], /^[\d.]+ m?s$/);
  assert.deepEqual(await audit(other, "guide-no-wasm"), []);
});

slowTest("opened from a file, it says how to serve it", async () => {
  const other = await open(pathToFileURL(join(site, "index.html")).href);
  await other.getByText("python3 -m http.server").waitFor();
  assert.deepEqual(other.errors, []);
});
