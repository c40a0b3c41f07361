// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Tests the setup part of an open sidebar tab, with prepared screens and ComfyUI's real server.

import assert from "node:assert/strict";
import { join } from "node:path";

const NAME = "<img src=x>den";
const ROUTE = "**/distorch/setup";

export async function checkSetupGuard(page, url) {
  assert.equal((await page.request.get(`${url}/api/distorch/setup`)).status(), 200);
  for (const headers of [{ "X-Forwarded-For": "192.0.2.7" }, { Origin: "http://127.0.0.1:1" }, { Host: "den" }]) {
    for (const prefix of ["", "/api"]) {
      const answer = await page.request.post(`${url}${prefix}/distorch/setup`, { headers, data: { id: "none" } });
      assert.equal(answer.status(), 403, JSON.stringify(headers));
    }
  }
}

/** Tests setup's question about node packs, with the answer of a system whose confinement has gaps. */
export async function checkPackQuestion(page, out) {
  const question = page.locator("[data-pack-question]");
  const packs = { unanswered: [NAME, "second"], risk: "The remaining risk." };
  const { view } = await (await page.request.get(new URL("/api/distorch/sidebar", page.url()).href)).json();
  const content = { view: { ...view, pack_question: packs } };
  const awaitSetting = async (id) =>
    (await page.waitForResponse((answer) => answer.url().endsWith(`/settings/${id}`))).request().postDataJSON();
  await page.route("**/distorch/sidebar", (route) => route.fulfill({ json: content }));
  await question.getByText(packs.risk).waitFor();
  assert.equal(await question.locator("img").count(), 0, "a name became markup");
  await page.screenshot({ path: join(out, "setup-packs.png") });

  await question.getByLabel(NAME).uncheck();
  const stored = ["distorch.allowedPacks", "distorch.declinedPacks"].map(awaitSetting);
  await question.getByRole("button", { name: "Allow the ticked packs" }).click();
  assert.deepEqual(await Promise.all(stored), ["second", NAME]);

  packs.unanswered = ["new"];
  await question.getByLabel("new").waitFor();
  const declined = awaitSetting("distorch.declinedPacks");
  await question.getByRole("button", { name: "Allow none" }).click();
  assert.equal(await declined, `${NAME}, new`);

  packs.unanswered = [];
  await question.waitFor({ state: "hidden" });
  await page.evaluate(() => window.app.extensionManager.setting.set("distorch.allowedPacks", ""));
  await page.unroute("**/distorch/sidebar");
}

export async function checkSetupScreens(page, out) {
  const root = page.locator("[data-setup-state]");
  let answer = { status: 403, body: "This is not possible from another PC." };
  await page.route(ROUTE, (route) => route.fulfill(answer));
  await root.getByRole("button", { name: /Show a code|Change the setup/ }).waitFor();
  async function show(screen, more = {}) {
    answer = { json: { screen: { text: `A text about ${NAME}.`, ...screen }, ...more } };
    await root.getByText(screen.title, { exact: true }).waitFor();
    assert.equal(await root.locator("img").count(), 0, "a name became markup");
    await root.screenshot({ path: join(out, `setup-${screen.state}.png`) });
  }

  const typed = { id: "join", label: "Connect", field: { label: "Address" } };
  await show({ state: "searching", title: "Searching", actions: [typed] });
  await root.getByLabel("Address").fill("de");
  const details = {
    items: [NAME],
    problems: [{ severity: "warning", what: NAME, fix: NAME }],
    progress: { done: 1, total: 2, text: NAME },
  };
  await show(
    { state: "searching", title: `Found ${NAME}`, actions: [{ id: "den", label: NAME }, typed], ...details },
    { error: NAME },
  );
  const posted = page.waitForRequest((request) => request.method() === "POST" && request.url().endsWith("/setup"));
  await page.keyboard.type("n\n"); // the field has kept its text and the focus
  assert.deepEqual((await posted).postDataJSON(), { id: "join", value: "den" });

  const choices = [
    { id: "yes", label: "The digits match", style: "primary" },
    { id: "no", label: "They differ", style: "danger" },
  ];
  await show({ state: "confirming", title: "Compare the digits", digits: "012 345", actions: choices });
  assert.equal(await root.locator("[data-setup-digits]").innerText(), "012 345");

  const ready = {
    state: "ready",
    title: "Ready",
    actions: [
      { id: "add-pc", label: "Add a PC" },
      { id: "remove", label: "Remove from this PC" },
    ],
  };
  const paired = { connected: true, notice: { pairing: 1, text: "Use my other GPUs is now on." } };
  await show(ready, paired);
  assert.ok((await root.boundingBox()).height < 130, "a finished setup fills the tab");
  await page.waitForFunction(() => window.app.extensionManager.setting.get("distorch.useOtherPCs"));
  await page.evaluate(() => window.app.extensionManager.setting.set("distorch.useOtherPCs", false));
  await root.getByText("More").click();
  await root.getByRole("button", { name: "Remove from this PC" }).waitFor();
  await show({ ...ready, state: "paused", title: "Paused" }, paired);
  assert.equal(await page.evaluate(() => window.app.extensionManager.setting.get("distorch.useOtherPCs")), false);
  await page.unroute(ROUTE);
}
