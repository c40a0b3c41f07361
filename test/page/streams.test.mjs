// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { test } from "node:test";
import { Playout } from "../../internal/page/src/views/streams/playout.ts";
import { audit, launch, press, show, signIn } from "./harness/browser.mjs";
import { Cluster, until } from "./harness/cluster.mjs";

/** Feeds chunks of 4 frames every 250 ms to a screen of 60 Hz. Chunks before stalledUntil arrive together. */
function simulatePlayout(stalledUntil) {
  const playout = new Playout();
  const shown = [];
  for (let tick = 0, made = 0; tick < 1200; tick++) {
    const now = (tick * 1000) / 60;
    while (now >= stalledUntil && Math.floor(made / 4) * 250 <= now) playout.push(made++);
    const frame = playout.take(now);
    if (frame !== undefined) shown.push({ frame, tick, behind: made - 1 - frame });
  }
  return shown;
}

test("frames that arrive in chunks are played evenly, and a stall leaves no delay", () => {
  const shown = simulatePlayout(0);
  assert.equal(shown.length, 320);
  for (const [i, { tick }] of shown.slice(1).entries()) {
    assert.ok(Math.abs(tick - shown[i].tick - 3.75) < 1.5, `frame ${i} lasts ${tick - shown[i].tick} refreshes`);
  }
  const stalled = simulatePlayout(5000);
  assert.ok(stalled[0].behind < 12 && stalled.slice(-40).every(({ behind }) => behind < 4));
});

/** Runs in the page. It records the disc's colour and centre in every drawn frame. The centre is an angle, because the disc wraps. */
function trackDisc(canvas) {
  window.disc = [];
  const { width, height } = canvas;
  new MutationObserver(() => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, width, height);
    const bright = [...Array(width * height).keys()].filter((i) => Math.max(...data.subarray(4 * i, 4 * i + 3)) > 128);
    const mean = (value) => bright.reduce((sum, i) => sum + value(i), 0) / bright.length;
    const angle = (turns) => Math.atan2(...[Math.sin, Math.cos].map((f) => mean((i) => f(2 * Math.PI * turns(i)))));
    const rgb = [0, 1, 2].map((channel) => mean((i) => data[4 * i + channel]));
    window.disc.push({
      frame: Number(canvas.dataset.frame),
      colour: ["red", "green", "blue"][rgb.indexOf(Math.max(...rgb))],
      x: angle((i) => (i % width) / width),
      y: angle((i) => Math.floor(i / width) / height),
    });
  }).observe(canvas, { attributeFilter: ["data-frame"] });
}

/** Returns a prompt that describes the disc between two frames. */
function describeMotion(from, to) {
  const [dx, dy] = ["x", "y"].map((axis) => Math.sin(to[axis] - from[axis]));
  if (Math.hypot(dx, dy) < 0.05) return `${to.colour} still`;
  return `${to.colour} ${Math.abs(dx) > Math.abs(dy) ? (dx > 0 ? "right" : "left") : dy > 0 ? "down" : "up"}`;
}

/** Waits until the pixels have followed a prompt for 10 frames after afterFrame. Motion is measured over 2 frames. */
function waitForMotion(page, prompt, afterFrame = 0) {
  return until(`the disc to show "${prompt}"`, async () => {
    const seen = (await page.evaluate(() => window.disc)).filter(({ frame }) => frame > afterFrame).slice(-10);
    return seen.length === 10 && seen.slice(2).every((to, i) => describeMotion(seen[i], to) === prompt);
  });
}

test("the demo's disc turns with the prompt, and goes on after its agent is killed", async (t) => {
  const cluster = await Cluster.start({ machines: 2 });
  t.after(() => cluster.stop());
  const browser = await launch();
  t.after(() => browser.close());
  const page = await signIn(browser, cluster);
  await show(page, "#/streams");
  await page.getByText("No stream is running").waitFor();

  cluster.startStream("--name", "disc", "--prompt", "red right");
  await press(page, page.getByRole("link", { name: "disc" }));
  await page.locator("canvas").evaluate(trackDisc);
  await waitForMotion(page, "red right");

  const field = page.getByRole("textbox", { name: "Prompt" });
  await field.fill("a cat");
  await field.press("Enter");
  await page.getByRole("alert").getByText("give one colour").waitFor();
  page.errors = page.errors.filter((error) => !error.includes("status of 400")); // the browser logs the refusal
  await field.fill("blue down");
  await field.press("Enter");
  await waitForMotion(page, "blue down");

  const sampling = page.locator(".streams-machines li", { hasText: "sampling" }).locator("b");
  const victim = await sampling.first().innerText();
  await cluster.kill(victim);
  await sampling.filter({ hasNotText: victim }).waitFor();
  const framesMade = async () => Number((await page.locator(".streams-facts").innerText()).match(/(\d+) frames/)[1]);
  await waitForMotion(page, "blue down", (await framesMade()) + 16); // beyond the chunks that were in flight
  await page.getByText("Recoveries").waitFor();
  await page.getByRole("radio", { name: "left" }).click();
  await waitForMotion(page, "blue left");
  assert.equal(await field.inputValue(), "blue left");
  assert.deepEqual(await audit(page, "stream"), []);

  await page.getByRole("button", { name: "Freeze" }).click();
  const frameShown = async () => Number(await page.locator("canvas").getAttribute("data-frame"));
  await until(
    "the stream to leave the frozen frame behind",
    async () => (await framesMade()) > (await frameShown()) + 24,
  );
  await page.getByRole("button", { name: "Play" }).click();

  await page.getByRole("button", { name: "Stop" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Stop" }).click();
  await page.getByText("The stream ended at frame").waitFor();
  await until("the prompt to be disabled", () => field.isDisabled());
  assert.doesNotMatch(await cluster.command("deployments"), /disc/);

  cluster.startStream("--name", "disc", "--prompt", "green up"); // the open page follows the name
  await waitForMotion(page, "green up");
  await cluster.kill("coordinator", "SIGTERM");
  await page.getByRole("alert").getByText("the coordinator is being stopped").waitFor();
});
