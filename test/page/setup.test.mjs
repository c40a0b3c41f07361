// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The page of `distorch setup`, with scripted screens. Go tests cover its server.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { extname, join } from "node:path";
import { json } from "node:stream/consumers";
import { audit, launch, openPage } from "./harness/browser.mjs";
import { root } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

const types = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css" };
const cancel = { id: "cancel", label: "Cancel" };
const address = { id: "connect", label: "Connect", field: { label: "Address" } };
const screens = {
  searching: { title: "Looking for your other PC", text: "Click Add a PC there.", actions: [address, cancel] },
  confirming: {
    title: "Does <i>den</i> show these digits?",
    text: "Confirm them on both PCs.",
    digits: "042 917",
    actions: [{ id: "match", label: "The digits match", style: "primary" }, cancel],
  },
  installing: {
    title: "Installing PyTorch",
    items: ["PyTorch 2.9.1 from pytorch.org", "Everything is stored in C:\\Users\\me\\distorch-python"],
    progress: { done: 1, total: 4, text: "Downloading PyTorch: 0.8 GB of 3.2 GB" },
    actions: [cancel],
  },
  ready: {
    title: "This GPU is shared with den",
    problems: [{ severity: "warning", what: "This PC sleeps after 15 minutes.", fix: "Change its power settings." }],
    actions: [
      { id: "pause", label: "Pause" },
      { id: "login", label: "Start at login", checked: false },
    ],
  },
};

slowTest("the setup page renders screens and posts their actions", async (t) => {
  let screen = { state: "searching", ...screens.searching };
  const posted = [];
  const server = createServer(async (request, response) => {
    const name = request.url.slice(1) || "index.html";
    if (request.method === "GET") {
      const folder = name === "page.css" ? "internal/page/bundle" : "cmd/internal/setup/localpage/static";
      return response.setHeader("Content-Type", types[extname(name)]).end(readFileSync(join(root, folder, name)));
    }
    const expected = name === "session" ? "Bearer code" : "Bearer token";
    if (request.headers.authorization !== expected) return response.writeHead(401).end("A link works once.");
    const { id, value } = await json(request);
    if (id) posted.push(`${id}=${value}`);
    response.end(JSON.stringify({ token: "token", screen, error: id ? `Cannot ${id}.` : "" }));
  });
  const stopServer = () => server.close().closeAllConnections();
  t.after(stopServer);
  await once(server.listen(0, "127.0.0.1"), "listening");
  const browser = await launch();
  t.after(() => browser.close());
  const url = `http://127.0.0.1:${server.address().port}/`;
  const page = await openPage(browser, `${url}#code`, { bundle: "" });
  const show = async (state) => {
    screen = { state, ...screens[state] };
    await page.locator(`[data-setup-state=${state}]`).waitFor();
    assert.deepEqual(await audit(page, `setup-${state}`, { all: false }), []);
  };

  // A PC that is discovered while the user types changes neither the text nor the focus.
  await page.getByLabel("Address").fill("de");
  screen.actions = [{ id: "den", label: "Share this GPU with den" }, address, cancel];
  await page.getByText("Share this GPU with den").waitFor();
  await page.keyboard.type("n\n");
  await page.getByText("Cannot connect.").waitFor();
  await show("searching");

  await show("confirming");
  assert.equal(await page.locator("h1").textContent(), screens.confirming.title);
  assert.equal(await page.locator("[data-setup-digits]").textContent(), "042917");
  assert.equal(await page.locator(".alert").count(), 0);
  await page.getByText("The digits match").dblclick();
  await show("installing");
  assert.equal(await page.locator("progress").getAttribute("value"), "0.25");

  assert.equal(page.url(), url);
  await page.reload();
  await show("ready");
  await page.getByLabel("Start at login").click();
  await page.getByText("Cannot login.").waitFor();
  assert.equal(await page.getByLabel("Start at login").isChecked(), false);
  assert.deepEqual(posted, ["connect=den", "match=", "login="]);

  await page.evaluate(() => sessionStorage.clear());
  await page.getByText("A link works once.").waitFor();
  stopServer();
  await page.getByRole("heading", { name: "distorch is not running" }).waitFor();
});
