// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The command that compares a faster method with the exact image. quality_prompt.py rewrites the prompt, and
// quality_report.py returns the result that this file draws. The open workflow does not change.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { drawSides, element, openDialog } from "./dialog.js";

const TITLE = "Compare with the exact image";
const METHODS = [
  ...[4, 3, 2].map((bits) => [`${bits} state bits`, { state_bits: bits }]),
  ["Parallel steps", { parallel_steps: true }],
];

async function queueComparison(method) {
  const { output, workflow } = await app.graphToPrompt();
  const body = JSON.stringify({ prompt: output, ...method });
  const answer = await api.fetchApi("/distorch/quality", { method: "POST", body });
  if ([404, 405].includes(answer.status)) {
    throw new Error("This page cannot compare images. Open a ComfyUI's own page, or use distorch run --compare.");
  }
  if (!answer.ok) throw new Error(await answer.text());
  await api.queuePrompt(0, { output: await answer.json(), workflow });
}

function chooseMethod() {
  const problem = element("p", { role: "alert" });
  const choose = async (method) => {
    try {
      await queueComparison(method);
    } catch (error) {
      problem.textContent = error.response ? String(error) : error.message; // ComfyUI's errors list their nodes
      return;
    }
    dialog.close();
    const detail = "The result opens when both renderings are done.";
    app.extensionManager.toast.add({ severity: "info", summary: "Comparison queued", detail, life: 8000 });
  };
  const text = "Renders this workflow twice: with a method that can be faster on a slow network, and exactly.";
  const dialog = openDialog(
    TITLE,
    [element("p", {}, text), problem],
    METHODS.map(([label, method]) => element("button", { onclick: () => choose(method) }, label)),
  );
}

function showResult({ headline, visibility, thresholds, worst, sides }) {
  const { images, controls } = drawSides(sides, worst);
  const note = `Click an image for its full size. The times are those of sampling, without loading. ${thresholds}`;
  openDialog(
    TITLE,
    [
      element("p", { className: `distorch-verdict distorch-${visibility}` }, headline),
      images,
      element("small", {}, note),
    ],
    controls,
  );
}

const COMMAND = { id: "distorch.compareWithExact", label: TITLE, function: chooseMethod };

app.registerExtension({
  name: "distorch.quality",
  commands: [COMMAND],
  menuCommands: [{ path: ["distorch"], commands: [COMMAND.id] }],
  getCanvasMenuItems: () => [{ content: TITLE, callback: chooseMethod }],
  setup() {
    document.head.append(element("link", { rel: "stylesheet", href: new URL("quality.css", import.meta.url).href }));
    api.addEventListener("executed", ({ detail }) => detail.output?.distorch_comparison?.forEach(showResult));
  },
});
