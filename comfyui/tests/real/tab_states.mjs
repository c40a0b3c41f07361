// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Draws every state of both PCs' tabs in both themes, and saves a screenshot of each. tab_states.py sends the scenes.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, scenes, out, only = "" } = JSON.parse(readFileSync(0, "utf8"));

// The setup manager's tests write its real screens to this file.
const SCREENS = new URL("../../../cmd/internal/setup/flow/testdata/screens.json", import.meta.url);
const failures = [];
const FIRST_PIXELS = 600;
const USUAL_WIDTH = 300;
const MAX_ROWS = 4; // These are ComfyUI's own GPU and three others.
// These states add a question or several hundred characters to the first pixels.
const TALL_STATES = ["pack-question", "long-texts"];
const IMAGE = readFileSync(new URL("../../icon.png", import.meta.url));
const OPENER = ".distorch-tab-button, [data-testid=distorch-tab-button]";
const FIRST_PARTS = ".distorch-overview, .distorch-route, .distorch-gain";

/** Returns each state's name, and the answers of the two routes that the tab reads. */
function listStates() {
  const first = Object.entries(scenes).map(([name, { view, screen, connected = true }]) => ({
    name,
    view,
    setup: { screen, connected },
    isSetup: name.startsWith("setup-"),
  }));
  const screens = Object.entries(JSON.parse(readFileSync(SCREENS, "utf8"))).map(([name, screen]) => {
    const connected = name.startsWith("first-");
    const hasOtherPC = screen.actions.some(({ id }) => id.startsWith("remove-pc:"));
    const withOtherPC = screen.state === "ready" ? "ready" : "not-connected";
    const { view } = scenes[connected && hasOtherPC ? withOtherPC : "no-connection"];
    return { name: `setup-${name}`, view, setup: { screen, connected }, isSetup: true };
  });
  return [...first, ...screens];
}

/** Runs in the page. It describes the elements that are wider than the tab, or that a text has created. */
function listLayoutFaults(tab) {
  const { right } = tab.getBoundingClientRect();
  const isTooWide = (each) =>
    each.checkVisibility() &&
    each.getBoundingClientRect().right > right + 1 &&
    getComputedStyle(each.parentElement).textOverflow !== "ellipsis";
  const wide = [...tab.querySelectorAll(":not(option)")].filter(isTooWide);
  if (tab.scrollWidth > tab.clientWidth) wide.push(tab);
  const faults = wide.map((each) => `is too wide: ${each.className} ${each.textContent.slice(0, 80)}`);
  return tab.querySelector("img:not(.distorch-thumbnail > img), script")
    ? [...faults, "draws a text as markup"]
    : faults;
}

/** Runs in the page. It opens or closes everything that is folded. */
function unfold(tab, isOpen) {
  for (const details of tab.querySelectorAll("details")) details.open = isOpen;
  for (const button of tab.querySelectorAll(`.distorch-gpu-name[aria-expanded="${!isOpen}"]`)) {
    button.onclick();
  }
  for (const details of tab.querySelectorAll(".distorch-item > .distorch-details")) details.hidden = !isOpen;
}

/** Runs in the page. It takes over the tab's timers, so that the test polls when it needs to. */
function collectPolls() {
  const { setInterval } = window;
  window.distorchPolls = [];
  window.setInterval = (callback, ...rest) => {
    if (!/\/(sidebar|setup)\.js/.test(new Error().stack)) return setInterval(callback, ...rest);
    window.distorchPolls.push(callback);
    return 0;
  };
}

class Tab {
  constructor(page) {
    this.page = page;
    this.root = page.locator(".distorch-tab");
    this.state = listStates()[0];
    this.requests = { sidebar: 0, setup: 0 };
  }

  async open() {
    const { page } = this;
    await page.addInitScript(collectPolls);
    await page.route(/distorch\/(sidebar|setup)$/, (route) => {
      const name = route.request().url().split("/").at(-1);
      this.requests[name]++;
      return route.fulfill({ json: name === "setup" ? this.state.setup : { view: this.state.view } });
    });
    await page.route(/\/api\/view\?/, (route) => route.fulfill({ contentType: "image/png", body: IMAGE }));
    await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
    await page.goto(url);
    await page.locator(OPENER).click();
    await this.root.waitFor();
    await page.evaluate(() => window.app.canvas.stopRendering()); // Without a GPU, that takes most of the time.
  }

  async setTheme(theme) {
    await this.page.evaluate((id) => window.app.extensionManager.setting.set("Comfy.ColorPalette", id), theme);
    const hasTheme = (isDark) => {
      const [red] = getComputedStyle(document.querySelector(".distorch-tab")).color.match(/\d+/);
      return Number(red) > 127 === isDark; // A dark theme has light text.
    };
    await this.page.waitForFunction(hasTheme, theme === "dark");
  }

  /** Polls until each route has had two requests. The page sends the second one only after it has drawn the first. */
  async show(state) {
    this.state = state;
    this.requests = { sidebar: 0, setup: 0 };
    while (this.requests.sidebar < 2 || this.requests.setup < 2) {
      await this.page.evaluate(() => Promise.all(window.distorchPolls.map((poll) => poll())));
    }
  }

  /** Returns the distance from the tab's top to the end of the last visible element of a selector. */
  measure(selector) {
    return this.root.evaluate((tab, parts) => {
      const bottoms = [...tab.querySelectorAll(parts)].map((part) => part.getBoundingClientRect().bottom);
      return Math.max(...bottoms) - tab.getBoundingClientRect().top;
    }, selector);
  }

  async save(name) {
    const box = await this.root.boundingBox();
    const height = Math.min(box.height, await this.measure(":scope > *"));
    await this.page.screenshot({ path: join(out, `${name}.png`), clip: { ...box, height } });
  }

  async checkLayout(name) {
    failures.push(...(await this.root.evaluate(listLayoutFaults)).map((fault) => `${name} ${fault}`));
  }

  async checkScreen({ name, setup }) {
    const text = await this.root.innerText();
    const { title, actions, devices = [], copies, progress } = setup.screen;
    const costs = [...devices.map(({ activity }) => activity), copies?.title ?? "", ...(copies?.lines ?? [])];
    const parts = [title, progress?.text ?? "", ...costs, ...actions.map(({ label }) => label)];
    for (const part of parts.filter((each) => !/\p{C}|\s\s/u.test(each))) {
      if (!text.includes(part)) failures.push(`${name} does not show "${part}"`);
    }
  }

  async checkView({ name, view, isSetup }) {
    const text = await this.root.innerText();
    for (const { status } of view.rows.filter((row) => !row.name.includes("<"))) {
      const parts = [status.text, status.bar?.value ?? "", ...status.buttons.map(({ label }) => label)];
      for (const part of parts) assert.ok(text.includes(part), `${name} does not show "${part}"`);
    }
    const bars = this.root.locator(".distorch-gpu [role=progressbar]:visible");
    assert.equal(await bars.count(), view.rows.filter(({ status }) => status.bar).length, `the bars of ${name}`);
    if (view.route) assert.equal(await this.root.getByRole("combobox").inputValue(), view.route.choice);
    if (isSetup || view.rows.length === 0 || view.rows.length > MAX_ROWS) return;
    const height = await this.measure(FIRST_PARTS);
    const limit = TALL_STATES.includes(name) ? 2 * FIRST_PIXELS : FIRST_PIXELS;
    if (height > limit) failures.push(`the overview of ${name} ends at ${Math.round(height)} pixels`);
  }
}

/** Closes the tab. The icon must then follow the server by itself, as soon as ComfyUI has a queue. */
async function checkIcon(tab) {
  const { page } = tab;
  const opener = page.locator(OPENER);
  await opener.click();
  await tab.root.waitFor({ state: "hidden" });
  for (const name of ["queue", "job-failed", "prompt-waits", "ready"]) {
    tab.state = listStates().find((state) => state.name === name);
    const { text } = tab.state.view.icon;
    await page.evaluate(() => window.app.api.dispatchCustomEvent("status", { exec_info: { queue_remaining: 1 } }));
    const hasBadge = (content) =>
      getComputedStyle(document.querySelector(".distorch-icon"), "::after").content === content;
    await page.waitForFunction(hasBadge, text ? `"${text}"` : "none");
    for (const theme of ["light", "dark"]) {
      await page.evaluate((id) => window.app.extensionManager.setting.set("Comfy.ColorPalette", id), theme);
      await opener.screenshot({ path: join(out, `icon-${name}-${theme}.png`) });
    }
  }
  await page.route(/distorch\/sidebar$/, (route) => route.abort());
  await page.evaluate(() => window.app.api.dispatchCustomEvent("reconnecting"));
  await page.waitForFunction(() => document.documentElement.style.getPropertyValue("--distorch-badge") === '"!"');
}

/** Presses Run on twice, and then Run. The prompts are answered here. */
async function checkRunOn(tab) {
  const { page, root } = tab;
  await page.route(/\/api\/prompt$/, (route) => route.fulfill({ json: { prompt_id: "1", node_errors: {} } }));
  await page.evaluate(() => {
    window.app.graph.clear();
    window.app.graph.add(window.LiteGraph.createNode("KSampler")); // Its seed is set to randomize.
  });
  await tab.show(listStates().find((state) => state.name === "ready"));
  const runOn = () => root.getByRole("button", { name: "Run on attic" }).click();
  const bodies = [];
  for (const press of [runOn, runOn, () => page.evaluate(() => window.app.queuePrompt(0, 1))]) {
    const isPrompt = (request) => request.method() === "POST" && request.url().endsWith("/api/prompt");
    const [request] = await Promise.all([page.waitForRequest(isPrompt), press()]);
    bodies.push(request.postDataJSON());
  }
  const marks = bodies.map((body) => `${body.extra_data.distorch_run_on} ${body.number}`);
  assert.deepEqual(marks, ["attic undefined", "attic undefined", "undefined undefined"]);
  const seeds = bodies.map((body) => Object.values(body.prompt)[0].inputs.seed);
  assert.equal(new Set(seeds).size, 3, "each press has a new seed");
}

/** Presses each kind of button. The requests are answered here, so ComfyUI's settings stay as they are. */
async function checkButtons(tab) {
  const { page, root } = tab;
  // The body is a part of the condition, because a new setup's switch also stores its route.
  const isPost = (path, body) => (request) =>
    request.method() === "POST" && request.url().endsWith(path) && isDeepStrictEqual(request.postDataJSON(), body);
  await page.route(/\/api\/(settings|distorch\/(retry|check-status))/, (route) => route.fulfill({ json: {} }));
  const show = (name) => tab.show(listStates().find((state) => state.name === name));
  async function expectPost(state, control, path, body) {
    await show(state);
    await Promise.all([page.waitForRequest(isPost(path, body)), control.first().click()]).catch((cause) => {
      throw new Error(`in ${state}, the click has not posted ${JSON.stringify(body)} to ${path}`, { cause });
    });
  }
  const button = (name) => root.getByRole("button", { name, exact: true });
  const automatic = { "distorch.route": "automatic", "distorch.shareSingleImages": true };
  await expectPost("switch-off", button("Turn on"), "/settings", { "distorch.useOtherPCs": true });
  await expectPost("gpu-off", button("Turn on"), "/settings", { "distorch.gpus": { loft: true } });
  await expectPost("setting-off", button("Turn on"), "/settings", { "distorch.sampleAhead": true });
  await expectPost("route-here", button("Choose Automatic"), "/settings", automatic);
  await expectPost("ready", root.getByLabel("Prepare the next image"), "/settings", { "distorch.prepareNext": true });
  await expectPost("job-failed", button("Try again"), "/retry", {});
  await expectPost("check-failed", button("Use it anyway"), "/check-status", { pc: "attic", action: "use" });
  await show("notices");
  await root.getByText("Notices").click();
  await expectPost("notices", button("Allow these packs"), "/distorch.allowedPacks", "some-pack");

  await show("job-failed");
  await button("How to fix it").click();
  await root.getByText("NotImplementedError").waitFor();
  await expectPost("ready", root.getByLabel("Use attic"), "/settings", { "distorch.gpus": { attic: false } });
  await show("queue");
  assert.equal(await root.locator("[data-gpu=attic] :focus").count(), 1, "the switch has lost the focus");
  assert.ok(await root.locator("[data-gpu=attic] .distorch-details").isVisible(), "the details have closed");
}

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 1200 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  page.on("pageerror", (error) => /extensions\/distorch/.test(error.stack) && failures.push(error.stack));
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  const tab = new Tab(page);
  await tab.open();
  for (const theme of ["light", "dark"]) {
    await tab.setTheme(theme);
    // In older frontends, the sidebar has only a share of the window. The limit of the height needs the usual width.
    const isNarrow = (await tab.root.boundingBox()).width < USUAL_WIDTH;
    if (theme === "dark" && isNarrow) await page.setViewportSize({ width: 1920, height: 1200 });
    for (const state of listStates().filter(({ name }) => new RegExp(only).test(name))) {
      await tab.show(state);
      await tab.save(`${state.name}-${theme}`);
      await tab.checkLayout(state.name);
      if (theme === "light") continue; // Both themes have the same content.
      await tab.checkView(state);
      await tab.root.evaluate(unfold, true);
      await tab.checkLayout(`${state.name}, unfolded,`);
      await tab.checkScreen(state);
      if (["notices", "long-texts", "job-failed"].includes(state.name)) await tab.save(`${state.name}-open-${theme}`);
      if (state.name === "past-prompts") {
        await tab.root.locator("[data-fold=records]").screenshot({ path: join(out, "past-prompts-list.png") });
        await tab.root.evaluate((root) => root.scrollTo(0, 0));
      }
      await tab.root.evaluate(unfold, false);
    }
  }
  assert.deepEqual(failures, []);
  await checkButtons(tab);
  await checkRunOn(tab);
  await checkIcon(tab);
} finally {
  await browser.close();
}
