// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Turns on Use my other GPUs and Prepare the next image in a real ComfyUI's page. other_pcs.py sends the settings.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch, press } from "../../../test/page/harness/browser.mjs";

const { url, prompt, out } = JSON.parse(readFileSync(0, "utf8"));

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 1100 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").click();
  const tab = page.locator(".distorch-tab");
  const stored = page.waitForResponse((answer) => answer.url().endsWith("/settings/distorch.useOtherPCs"));
  await tab.getByLabel("Use my other GPUs").check();
  await stored;
  await page.evaluate((nodes) => window.app.loadApiJson(nodes, "unchanged"), prompt);

  // The route appears before Run, and follows the menu.
  const card = tab.locator(".distorch-route");
  await card.filter({ hasText: /Next promptRuns on this GPU.*Only for demo/ }).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-offer.png") });
  const attic = await card.locator("option", { hasText: /^attic/ }).getAttribute("value");
  await card.getByRole("combobox").selectOption(attic);
  await card.filter({ hasText: "Next promptRuns on attic" }).waitFor();
  await card.getByRole("button", { name: "Use Automatic" }).waitFor({ state: "hidden" });
  await page.screenshot({ path: join(out, "other-pcs-route.png") });
  await card.getByRole("combobox").selectOption("This GPU only");
  await card.filter({ hasText: "Next promptRuns on this GPU" }).waitFor();

  await page.evaluate(async () => {
    await window.app.extensionManager.setting.set("distorch.route", "");
    await window.app.extensionManager.setting.set("distorch.prepareNext", true);
  });

  const run = () => page.evaluate(() => window.app.queuePrompt(0, 1));
  await run();
  await tab.getByText("ready for Run").waitFor();
  await tab.getByText("installer tried to start").waitFor();
  await page.screenshot({ path: join(out, "other-pcs-next.png") });
  await run();
  await tab.getByText("Sampled ahead on attic").waitFor();

  const queued = page.waitForRequest((request) => request.url().endsWith("/api/prompt") && request.method() === "POST");
  await press(page, tab.getByRole("button", { name: "Run on attic" }));
  assert.equal((await queued).postDataJSON().extra_data.distorch_run_on, "attic");
  await tab.getByText("Sampled on attic").waitFor();
  await tab.getByText(/^Sampling took .* ComfyUI alone$/).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-served.png") });

  await page.evaluate(() => window.app.queuePrompt(0, 4));
  const lastQueue = tab.locator("[data-last-queue]");
  await lastQueue.getByText(/^\d+ prompts took /).waitFor();
  await lastQueue.getByText(/ sampled \d/).waitFor();

  // This system has no gaps in its confinement, so the answer is that of one that has.
  await page.route("**/distorch/sidebar", async (route) => {
    const content = await (await route.fetch()).json();
    content.lookahead.packs = { skipped: ["<b>first</b>", "second"], risk: "The remaining risk.", failed: [] };
    content.lookahead.returned = ["ComfyUI computes the workflow with <b>a</b> itself again."];
    await route.fulfill({ json: content });
  });
  await tab.getByText("<b>first</b>, second").waitFor();
  await page.screenshot({ path: join(out, "other-pcs-packs.png") });
  const allowed = page.waitForRequest((request) => request.url().endsWith("/settings/distorch.allowedPacks"));
  await press(page, tab.getByRole("button", { name: "Allow these packs" }));
  assert.equal((await allowed).postDataJSON(), "<b>first</b>, second");
  await tab.getByText("<b>a</b> itself again").waitFor();
  const retried = page.waitForResponse((answer) => answer.url().endsWith("/distorch/retry"));
  await press(page, tab.getByRole("button", { name: "Try my other GPUs again" }));
  assert.ok((await retried).ok());
  await page.unrouteAll({ behavior: "ignoreErrors" });
} finally {
  await browser.close();
}
