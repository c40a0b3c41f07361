// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Moves the loaders of a workflow in a real ComfyUI's page, and prints its prompt. moved_workflow.py sends the settings.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, prompt, out } = JSON.parse(readFileSync(0, "utf8"));

/** Gives a workflow the loader and the device selector of ComfyUI-MultiGPU. */
function useMultiGPU(workflow) {
  const loader = workflow.nodes.find((node) => node.type === "UNETLoader");
  const [id, link] = [++workflow.last_node_id, ++workflow.last_link_id];
  const { widgets_values_named: _, ...common } = { ...loader, properties: {} };
  const outputs = [{ name: "device", type: "COMBO", links: [link] }];
  const selector = { ...common, id, type: "DeviceSelectorMultiGPU", inputs: [], outputs, widgets_values: ["cuda:1"] };
  const moved = {
    ...common,
    type: "UNETLoaderDisTorch2MultiGPU",
    inputs: [{ name: "compute_device", type: "COMBO", widget: { name: "compute_device" }, link }],
    widgets_values: [loader.widgets_values[0], "fp8_e4m3fn", "cuda:0", 4, "cpu", "", true],
  };
  workflow.nodes = [...workflow.nodes.filter((node) => node !== loader), moved, selector];
  workflow.links.push([link, id, 0, loader.id, 0, "COMBO"]);
  return workflow;
}

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1500, height: 900 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").waitFor();
  await page.waitForFunction(() => window.app?.extensionManager.workflow?.activeWorkflow);
  const plain = await page.evaluate(async (given) => {
    await window.app.loadApiJson(given, "moved");
    return JSON.stringify(window.app.graph.serialize());
  }, prompt);
  await page.evaluate((workflow) => window.app.loadGraphData(workflow), useMultiGPU(JSON.parse(plain)));

  const execute = (command) => page.evaluate((id) => window.app.extensionManager.command.execute(id), command);
  const readPrompt = () => page.evaluate(async () => (await window.app.graphToPrompt()).output);
  await execute("distorch.moveAllLoadersToCluster");
  await page.getByText("It no longer uses weight_dtype fp8_e4m3fn, virtual_vram_gb 4.").first().waitFor();
  await page.screenshot({ path: join(out, "moved-workflow.png") });
  const moved = await readPrompt();

  const [byDefault, inUse, all] = await page.evaluate(() => {
    const listShown = (node) => node.widgets.filter((widget) => node.isWidgetVisible(widget)).map(({ name }) => name);
    const loader = window.app.graph.nodes.find((node) => node.type === "DistorchLoadDiffusionModel");
    const shown = [listShown(loader)];
    loader.widgets.find(({ name }) => name === "run_on").value = "attic";
    shown.push(listShown(loader));
    loader.toggleAdvanced();
    return [...shown, listShown(loader)];
  });
  assert.deepEqual(byDefault, ["model", "precision"]);
  assert.deepEqual(inUse, ["model", "precision", "run_on"]);
  assert.ok(all.includes("allocation"));
  await page.screenshot({ path: join(out, "advanced-inputs.png") });

  await execute("distorch.moveLoadersBack");
  await page.getByText("Moved 1 loader back").first().waitFor();
  assert.ok(Object.values(await readPrompt()).some((node) => node.class_type === "UNETLoader"));
  console.log(JSON.stringify(moved));
} finally {
  await browser.close();
}
