// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Tests the route's menu in an open sidebar tab, with prepared answers and ComfyUI's real settings.

import assert from "node:assert/strict";

const SIDEBAR = "**/distorch/sidebar";
const OPENER = ".distorch-tab-button, [data-testid=distorch-tab-button]";
const NEXT = "**/distorch/next";
const MODEL = "flux1-dev.safetensors";
const CHOICES = [
  { value: "automatic", label: "Automatic" },
  { value: "here", label: "This GPU only" },
  { value: "attic-key", label: "attic (RTX 4090)" },
  { value: "together", label: "All together" },
];

const makeRoute = (headline, more) => ({
  choice: "automatic",
  choices: CHOICES,
  model: MODEL,
  is_for_model: false,
  asks_about_videos: false,
  offers_together: false,
  title: "Next prompt",
  is_preview: true,
  place: "here",
  headline,
  reason: "",
  warning: "",
  times: [],
  details: [],
  ...more,
});
const HERE = "Runs on this GPU";

// Each state has a text that only its drawing contains.
const STATES = {
  here: [makeRoute(HERE), /Runs on this GPU.*RouteAutomatic/],
  joined: [makeRoute("Runs on loft", { choices: [...CHOICES, { value: "loft-key", label: "loft" }] }), "Runs on loft"],
  forModel: [makeRoute(HERE, { choice: "removed-key", is_for_model: true }), /not connected.*Other models: Automatic/],
  video: [makeRoute(HERE, { asks_about_videos: true, reason: "It is a video." }), "It is a video."],
  offer: [makeRoute(HERE, { offers_together: true, reason: "It has an offer." }), "It has an offer."],
};

/** The tab, with a server whose route the test sets. */
class Scene {
  constructor(page, url) {
    this.page = page;
    this.settingsURL = `${url}/api/settings`;
    this.root = page.locator(".distorch-route");
    this.menu = this.root.getByRole("combobox");
    this.route = null;
  }

  async show(route, text) {
    this.route = route;
    await this.root.filter({ hasText: text }).waitFor();
  }

  /** Waits until ComfyUI has stored these values, and the page has copied them. */
  async expectStored(values) {
    const entries = Object.entries(values).map(([name, value]) => [`distorch.${name}`, value]);
    const hasCopied = (wanted) =>
      wanted.every(
        ([id, value]) => JSON.stringify(window.app.extensionManager.setting.get(id)) === JSON.stringify(value),
      );
    await this.page.waitForFunction(hasCopied, entries);
    const stored = await this.readStored();
    for (const [id, value] of entries) assert.deepEqual(stored[id], value, id);
  }

  async readStored() {
    return await (await this.page.request.get(this.settingsURL)).json();
  }

  setInPage(name, value) {
    return this.page.evaluate((entry) => window.app.extensionManager.setting.set(...entry), [name, value]);
  }

  async awaitPolls(count) {
    for (let i = 0; i < count; i++) await this.page.waitForResponse(SIDEBAR);
  }
}

async function checkOpenMenu(scene) {
  await scene.show(...STATES.here);
  await scene.menu.click();
  await scene.show(...STATES.joined);
  assert.equal(await scene.menu.locator("option").count(), CHOICES.length, "the open menu was redrawn");
  assert.ok(await scene.menu.evaluate((menu) => menu.matches(":open")), "the menu was closed");
  scene.route = STATES.here[0];
  await scene.page.keyboard.press("ArrowDown");
  await scene.page.keyboard.press("Enter");
  await scene.expectStored({ route: "here" });
}

async function checkChoices(scene) {
  const { page, menu, root } = scene;
  await scene.show(...STATES.here);
  await scene.setInPage("distorch.shareSingleImages", false);
  await menu.selectOption("Automatic");
  await scene.expectStored({ route: "automatic", shareSingleImages: true });

  const question = root.locator(".distorch-video-question");
  assert.ok(await question.isHidden(), "an image has the question about videos");
  await scene.show(...STATES.video);
  await question.getByRole("button", { name: "Allow" }).click();
  await scene.expectStored({ divideVideos: true });
  const offer = root.getByRole("button", { name: "Use All together" });
  assert.ok(await offer.isHidden(), "All together is offered without a gain");
  await scene.show(...STATES.offer);
  await offer.click();
  await scene.expectStored({ route: "automatic", modelRoutes: { [MODEL]: "together" } });
  await scene.show(...STATES.here);

  const others = { "of-another-page.safetensors": "here" };
  await page.request.post(scene.settingsURL, { data: { "distorch.modelRoutes": others } });
  const box = root.getByLabel(`Only for this model: ${MODEL}`);
  scene.route = makeRoute(HERE, { is_for_model: true });
  await box.check();
  await menu.selectOption("attic (RTX 4090)");
  await scene.expectStored({ route: "automatic", modelRoutes: { ...others, [MODEL]: "attic-key" } });
  await box.uncheck();
  await scene.expectStored({ route: "automatic", modelRoutes: others });

  scene.route = STATES.here[0];
  await page.route("**/api/settings", (request) => request.fulfill({ status: 500 }));
  await menu.selectOption("All together");
  await root.getByRole("alert").getByText("was not saved").waitFor();
  await page.waitForFunction(() => document.querySelector(".distorch-route select").value === "automatic");
  await page.unroute("**/api/settings");
}

function loadEmptyLatent(page, width) {
  const prompt = { 1: { class_type: "EmptyLatentImage", inputs: { width, height: 64, batch_size: 1 } } };
  return page.evaluate((value) => window.app.loadApiJson(value, "route"), prompt);
}

/** The page reports its workflow after a change, and only while the tab shows a route. */
async function checkReports(scene) {
  const { page } = scene;
  const opener = page.locator(OPENER);
  const hasWidth = (width) => (request) => request.url().endsWith("/next") && request.postData().includes(`:${width},`);
  await Promise.all([page.waitForRequest(hasWidth(128)), loadEmptyLatent(page, 128)]);
  await scene.awaitPolls(2);
  let reports = 0;
  await page.route(NEXT, (request) => {
    reports++;
    return request.continue();
  });
  await page.evaluate(() => window.app.api.dispatchCustomEvent("graphChanged", {}));
  await scene.awaitPolls(2);
  assert.equal(reports, 0, "an unchanged prompt was reported again");

  await opener.click();
  await scene.root.waitFor({ state: "hidden" });
  await loadEmptyLatent(page, 256);
  await page.evaluate(() => window.app.api.dispatchCustomEvent("promptQueued", { number: 0, batchCount: 1 }));
  await scene.readStored();
  assert.equal(reports, 0, "a closed tab reports prompts");
  await Promise.all([page.waitForRequest(hasWidth(256)), opener.click()]);
  await page.unroute(NEXT);
}

/** With a closed tab, the page still reports another model, and each prompt of Run (Instant). */
async function checkWorkAhead(scene) {
  const { page } = scene;
  const opener = page.locator(OPENER);
  const has = (text) => (request) => request.url().endsWith("/next") && request.postData().includes(text);
  const setQueueMode = (mode) =>
    page.evaluate((value) => Object.assign(window.app.extensionManager.queueSettings, { mode: value }).mode, mode);
  await scene.setInPage("distorch.route", "automatic");
  await opener.click();
  await scene.root.waitFor({ state: "hidden" });
  const prompt = { 1: { class_type: "UNETLoader", inputs: { unet_name: MODEL, weight_dtype: "default" } } };
  const chooseModel = async (value) => {
    await window.app.loadApiJson(value, "route");
    window.app.api.dispatchCustomEvent("graphChanged", {}); // The page sends this after a click.
  };
  await Promise.all([page.waitForRequest(has(MODEL)), page.evaluate(chooseModel, prompt)]);

  await setQueueMode("instant-running");
  const queueAndAdvance = () => {
    window.app.canvas.graph.nodes[0].widgets[1].value = "fp8_e5m2"; // It stands for the next seed.
    window.app.api.dispatchCustomEvent("promptQueued", { number: 0, batchCount: 1 });
  };
  await Promise.all([page.waitForRequest(has("fp8_e5m2")), page.evaluate(queueAndAdvance)]);
  await setQueueMode("disabled");
  await loadEmptyLatent(page, 256);
  await opener.click();
}

/** Run announces a queue before its first prompt. ComfyUI never sees these prompts. */
async function checkAnnouncement(page) {
  await page.route("**/api/prompt", (request) =>
    request.request().method() === "POST" ? request.fulfill({ json: { node_errors: {} } }) : request.continue(),
  );
  const announcement = page.waitForResponse("**/distorch/queueing");
  await page.evaluate(() => window.app.queuePrompt(0, 3));
  const response = await announcement;
  assert.deepEqual([response.request().postDataJSON(), response.status()], [{ count: 3 }, 200]);
  await page.unroute("**/api/prompt");
}

/** A blank text clears the text below a node, but adds no box to a node without one. */
async function checkBlankTexts(page) {
  const send = (text) =>
    page.evaluate((value) => {
      const [node] = window.app.canvas.graph.nodes;
      window.app.api.dispatchCustomEvent("progress_text", { nodeId: String(node.id), text: value });
      return node.widgets.slice(3).map((widget) => widget.value);
    }, text);
  assert.deepEqual([await send(" "), await send("attic 100 %"), await send(" ")], [[], ["attic 100 %"], [" "]]);
}

/** It needs a ComfyUI whose switch has never been stored, and leaves the switch off. */
export async function checkRoute(page, url) {
  const scene = new Scene(page, url);
  await page.route(SIDEBAR, async (request) => {
    const { view } = await (await request.fetch()).json();
    await request.fulfill({ json: { view: { ...view, route: scene.route } } });
  });
  const box = page.getByLabel("Use my other GPUs");
  await box.check();
  await page.getByText('The route is "Automatic"').first().waitFor();
  await scene.expectStored({ route: "automatic", shareSingleImages: true });

  await scene.show(...STATES.forModel);
  await checkOpenMenu(scene);
  await checkChoices(scene);
  await checkReports(scene);
  await checkWorkAhead(scene);
  await checkAnnouncement(page);
  await checkBlankTexts(page);

  await scene.setInPage("distorch.route", "here");
  await scene.setInPage("distorch.shareSingleImages", false);
  await scene.setInPage("distorch.modelRoutes", {});
  await box.uncheck();
  await box.check();
  await scene.awaitPolls(2);
  await scene.expectStored({ useOtherPCs: true, route: "here", shareSingleImages: false });
  await scene.setInPage("distorch.route", "automatic");
  await box.uncheck();
  await scene.expectStored({ useOtherPCs: false });
  await page.unroute(SIDEBAR);
}
