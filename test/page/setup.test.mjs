// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The page of `distorch setup`, with the manager's real screens. Go tests cover its server.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { extname, join } from "node:path";
import { json } from "node:stream/consumers";
import { audit, launch, openPage, setVariant, variants } from "./harness/browser.mjs";
import { root } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

const types = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css" };
const screens = JSON.parse(readFileSync(join(root, "cmd/internal/setup/flow/testdata/screens.json"), "utf8"));
const audited = ["first-digits", "first-with-copies", "second-choosing", "second-copying", "second-wrong-limit"];

/** Returns every text that a screen must show. */
function listTexts({ title, text, items = [], problems = [], devices = [], progress, copies, actions }) {
  return [
    ...[title, text, ...items, progress?.text ?? "", copies?.title ?? "", ...(copies?.lines ?? [])],
    ...problems.flatMap(({ what, fix }) => [what, fix]),
    ...devices.flatMap(({ name, activity }) => [name, activity]),
    ...actions.map(({ label }) => label),
  ];
}

slowTest("the setup page renders screens and posts their actions", async (t) => {
  let screen = screens["second-searching"];
  const posted = [];
  const server = createServer(async (request, response) => {
    const name = request.url.slice(1) || "index.html";
    if (request.method === "GET") {
      const folder = name === "page.css" ? "internal/page/bundle" : "cmd/internal/setup/localpage/static";
      const text = readFileSync(join(root, folder, name), "utf8").replace(
        /pollMilliseconds = \d+/,
        "pollMilliseconds = 50",
      );
      return response.setHeader("Content-Type", types[extname(name)]).end(text);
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
  /** Shows a screen. The page polls again when it has drawn one, except after the removal. */
  const show = async (name) => {
    const hasStopped = screen.state === "removed";
    screen = screens[name];
    if (hasStopped) await page.reload();
    if (screen.state !== "removed") for (const _ of ["read", "drawn"]) await once(server, "request");
    await page.locator(`[data-setup-state=${screen.state}]`).waitFor();
  };

  // A PC that is discovered while the user types changes neither the text nor the focus.
  await page.getByLabel("Address").fill("de");
  screen = { ...screen, actions: screens["second-choosing"].actions };
  await page.getByText("Share this GPU with den").waitFor();
  await page.keyboard.type("n\n");
  await page.getByText("Cannot join-address.").waitFor();

  await show("second-digits");
  assert.equal(await page.locator("[data-setup-digits]").textContent(), "042917");
  assert.equal(await page.locator(".alert").count(), 0);
  await page.getByRole("button", { name: "The digits match" }).dblclick();
  await show("second-installing");
  assert.equal(await page.locator("#bar").getAttribute("value"), "0.25");
  await show("second-change-copies");
  assert.equal(await page.getByLabel("Limit, such as").inputValue(), "64 GB");
  await page.getByLabel("Limit, such as").fill("100");
  await page.getByRole("button", { name: "Set limit" }).click();

  const deleteButton = page.getByRole("button", { name: "Delete copies" });
  await show("first-with-copies");
  assert.equal(await deleteButton.isVisible(), false);
  await page.getByText("Copies of models").click();
  await deleteButton.click();
  await page.getByText("Cannot delete-copies.").waitFor();

  assert.equal(page.url(), url);
  await page.reload();
  await show("second-page");
  assert.equal(await deleteButton.isVisible(), true);
  await page.getByLabel("Start at login").click();
  await page.getByText("Cannot autostart.").waitFor();
  assert.equal(await page.getByLabel("Start at login").isChecked(), false);
  assert.deepEqual(posted, ["join-address=den", "match:1=", "set-copies-limit=100", "delete-copies=", "autostart="]);

  for (const [name, real] of Object.entries(screens)) {
    await show(name);
    const shown = await page.locator("#screen").textContent();
    for (const text of listTexts(real)) assert.ok(shown.includes(text), `${name} lacks "${text}"`);
    assert.equal(await page.locator("#screen img").count(), 0, `${name}: a name became markup`);
    if (audited.includes(name)) assert.deepEqual(await audit(page, `setup-${name}`, { all: false }), []);
    for (const variant of [variants[3], variants[0]]) {
      await setVariant(page, variant);
      assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
      const out = process.env.PAGE_SCREENSHOTS;
      if (out) await page.locator("#screen").screenshot({ path: join(out, `setup-${name}-${variant.scheme}.png`) });
    }
  }

  await page.evaluate(() => sessionStorage.clear());
  await page.getByText("A link works once.").waitFor();
  stopServer();
  await page.getByRole("heading", { name: "distorch is not running" }).waitFor();
});
