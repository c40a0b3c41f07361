// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Uses two node packs in ComfyUI's page. endpoint_pack_page.py sends the settings on standard input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, out } = JSON.parse(readFileSync(0, "utf8"));

const node = (class_type, inputs) => ({ class_type, inputs });
const colour = (color) => node("EmptyImage", { width: 64, height: 64, batch_size: 1, color });
const seeded = {
  1: node("GlobalSeed //Inspire", { value: 7, mode: true, action: "increment", last_seed: "" }),
  2: node("SeedLogger //Inspire", { seed: 0, seeds: "", limit: 10 }),
};
const choosing = {
  1: colour(0xff0000),
  2: colour(0x0000ff),
  3: node("BatchImagesNode", { "images.image0": ["1", 0], "images.image1": ["2", 0] }),
  4: node("easy imageChooser", { images: ["3", 0], mode: "Always Pause", preview_rescale: 1 }),
  5: node("SaveImage", { images: ["4", 0], filename_prefix: "chosen" }),
};

/** Presses Run, and returns the prompt's id. */
async function pressRun(page) {
  const sent = page.waitForResponse((r) => r.url().endsWith("/api/prompt") && r.request().method() === "POST");
  await page.getByTestId("queue-button").click();
  const answer = await sent;
  assert.equal(answer.status(), 200, await answer.text());
  return (await answer.json()).prompt_id;
}

/** Returns the last message of a prompt. */
async function waitForEnd(page, id) {
  return (await page.waitForFunction((id) => window.endings[id], id)).jsonValue();
}

/** Clicks a point that is given relative to the chooser's position. */
async function clickChooser(page, point) {
  const [x, y] = await page.evaluate(([x, y]) => {
    const { pos } = window.app.graph.getNodeById(4);
    return window.app.canvasPosToClientPos([pos[0] + x, pos[1] + y]);
  }, point);
  await page.mouse.click(x, y);
}

async function useGlobalSeed(page) {
  await page.evaluate((prompt) => window.app.loadApiJson(prompt, "seeded"), seeded);
  for (let run = 0; run < 3; run++) {
    assert.equal(await waitForEnd(page, await pressRun(page)), "execution_success");
  }
  const [globalSeed, logger] = await page.evaluate(() =>
    [1, 2].map((id) => Object.fromEntries(window.app.graph.getNodeById(id).widgets.map((w) => [w.name, w.value]))),
  );
  assert.equal(globalSeed.value, 10);
  assert.deepEqual(logger.seeds.split("\n").filter(Boolean), ["10", "9", "8"]);
  if (out) await page.screenshot({ path: join(out, "endpoint-global-seed.png") });
}

/** Waits for the chooser's images, and returns the centres of its second image and of its two buttons. */
async function waitForOffer(page) {
  await page.waitForFunction(() => {
    const chooser = window.app.graph.getNodeById(4);
    window.app.canvas.centerOnNode(chooser);
    return chooser.isWaitingSelection && chooser.imgs.filter((image) => image.naturalWidth === 64).length === 2;
  });
  return page.evaluate(() => {
    const chooser = window.app.graph.getNodeById(4);
    chooser.setSize([360, 400]);
    window.app.canvas.draw(true, true);
    const [x, y, width, height] = chooser.imageRects[1];
    const [confirm, cancel] = [chooser.confirm_button_widget, chooser.cancel_button_widget].map((button) => [
      chooser.size[0] / 2,
      button.last_y + 10,
    ]);
    return { second: [x + width / 2, y + height / 2], confirm, cancel };
  });
}

async function useChooser(page) {
  await page.evaluate((prompt) => window.app.loadApiJson(prompt, "choosing"), choosing);
  const chosen = await pressRun(page);
  const { second, confirm } = await waitForOffer(page);
  await clickChooser(page, second);
  await page.waitForFunction(() => window.app.graph.getNodeById(4).selected_images.has(1));
  if (out) await page.screenshot({ path: join(out, "endpoint-chooser.png") });
  await clickChooser(page, confirm);
  assert.equal(await waitForEnd(page, chosen), "execution_success");
  await page.evaluate(() => window.app.canvas.centerOnNode(window.app.graph.getNodeById(5)));
  await page.waitForFunction(() => window.app.graph.getNodeById(5).imgs?.[0]?.naturalWidth === 64);
  const pixels = await page.evaluate(() =>
    window.app.graph.getNodeById(5).imgs.map((image) => {
      const context = new OffscreenCanvas(1, 1).getContext("2d");
      context.drawImage(image, 0, 0);
      return [...context.getImageData(0, 0, 1, 1).data];
    }),
  );
  assert.deepEqual(pixels, [[0, 0, 255, 255]], "the saved image is not the chosen one");

  const cancelled = await pressRun(page);
  await clickChooser(page, (await waitForOffer(page)).cancel);
  assert.equal(await waitForEnd(page, cancelled), "execution_interrupted");
}

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1400, height: 900 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(90_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.waitForFunction(() => window.app?.graph?.nodes.length > 0 && window.app.api.clientId);
  await page.evaluate(() => {
    window.endings = {};
    for (const type of ["execution_success", "execution_error", "execution_interrupted"]) {
      window.app.api.addEventListener(type, ({ detail }) => {
        window.endings[detail.prompt_id] = type;
      });
    }
  });
  try {
    await useGlobalSeed(page);
    await useChooser(page);
  } catch (error) {
    if (out) await page.screenshot({ path: join(out, "endpoint-failure.png") });
    throw error;
  }
  console.log("Global Seed gave 3 seeds, and the chooser saved the chosen image and was cancelled");
} finally {
  await browser.close();
}
