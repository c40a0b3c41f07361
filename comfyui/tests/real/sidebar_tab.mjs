// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Uses the sidebar tab in a real ComfyUI's page. sidebar_tab.py sends the settings on standard input.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { launch, press } from "../../../test/page/harness/browser.mjs";
import { checkRoute } from "./route_menu.mjs";
import { checkPackQuestion, checkSetupGuard, checkSetupScreens } from "./setup_screens.mjs";

const { url, prompt, line, lineFile, out } = JSON.parse(readFileSync(0, "utf8"));
const secret = JSON.parse(Buffer.from(line.split(".")[1], "base64url")).t;

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 1100 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  const answers = [];
  page.on(
    "response",
    (answer) => answer.url().endsWith("/distorch/sidebar") && answers.push(answer.text().catch(() => "")),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  const opener = page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]");
  const tab = page.locator(".distorch-tab");
  await opener.waitFor();
  assert.equal(answers.length, 0, "a closed tab polls although no GPU works");
  await opener.click();
  await tab.locator("[data-gpu=comfyui]").waitFor();

  assert.ok((await page.request.post(`${url}/api/prompt`, { data: { prompt } })).ok());
  const gain = tab.locator(".distorch-gain");
  await gain.getByText("Sampling took").click();
  await gain.getByText("This machine computed everything").waitFor();
  const hasTheme = (isDark) => {
    const [red] = getComputedStyle(document.querySelector(".distorch-tab")).color.match(/\d+/);
    return Number(red) > 127 === isDark; // A dark theme has light text.
  };
  for (const palette of ["light", "dark"]) {
    await page.evaluate((id) => window.app.extensionManager.setting.set("Comfy.ColorPalette", id), palette);
    await page.waitForFunction(hasTheme, palette === "dark");
    await page.screenshot({ path: join(out, `sidebar-${palette}.png`) });
  }

  const memory = tab.locator("[data-fold=memory]");
  await memory.getByText("Models and memory").click();
  const unload = tab.getByRole("button", { name: "Unload" });
  await press(page, unload);
  await page.getByText("The models are unloaded.").first().waitFor();
  await unload.waitFor({ state: "hidden" });
  await memory.getByText("test-f32").first().waitFor(); // an operator's deployment stays

  await tab.getByRole("button", { name: "Open the dashboard" }).click();
  await page.getByText("This cluster was set up with commands").first().waitFor();

  await tab.getByRole("button", { name: "Copy a report" }).click();
  const report = page.getByRole("dialog", { name: "Copy a report" });
  assert.match(await report.getByRole("textbox").inputValue(), /^distorch .*\n- This PC: .*\nSamplings/s);
  await page.screenshot({ path: join(out, "sidebar-report.png") });
  await report.getByRole("button", { name: "Close" }).click();

  await checkRoute(page, url);
  await checkPackQuestion(page, out);

  writeFileSync(lineFile, "<b>no line</b>");
  await tab.getByText("does not hold a connection line").first().waitFor({ state: "attached" });
  await tab.locator("[role=status] kbd", { hasText: "distorch token create" }).first().waitFor({ state: "attached" });
  writeFileSync(lineFile, "");
  await tab.getByText("No cluster is connected.").waitFor();
  await page.screenshot({ path: join(out, "sidebar-no-connection.png") });
  await checkSetupGuard(page, url);
  await checkSetupScreens(page, out);

  for (const text of await Promise.all(answers)) assert.ok(!text.includes(secret), "the browser got the token");
  await opener.click();
  await tab.waitFor({ state: "hidden" });
  let polls = 0;
  page.on("request", (request) => /distorch\/(sidebar|setup)$/.test(request.url()) && polls++);
  await page.waitForTimeout(3000);
  assert.equal(polls, 0, "a closed tab polls");
} finally {
  await browser.close();
}
