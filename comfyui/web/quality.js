// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The command that compares a faster method with the exact image. quality_prompt.py rewrites the prompt, and
// quality_report.py returns the result that this file draws. The open workflow does not change.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { drawSides, element, openDialog } from "./dialog.js";

/**
 * @typedef {{ state_bits?: number, parallel_steps?: boolean }} Method
 *
 * @typedef {object} Comparison The result of quality_report.py.
 * @property {string} headline
 * @property {string} visibility
 * @property {string} thresholds
 * @property {number} worst The frame with the largest difference.
 * @property {{ caption: string, frames: import("./dialog.js").Frames }[]} sides
 *
 * @typedef {{ output?: { distorch_comparison?: Comparison[] } }} Executed
 */

const TITLE = "Compare with the exact image";
/** @type {[label: string, method: Method, explanation: string][]} */
const METHODS = [
  [
    "4 state bits",
    { state_bits: 4 },
    "The PCs share each step, and round the data that they exchange to 4 bits per value.",
  ],
  ["3 state bits", { state_bits: 3 }, "The same with 3 bits: less network traffic, and a larger change of the image."],
  ["2 state bits", { state_bits: 2 }, "The same with 2 bits: the least traffic, and the largest change."],
  [
    "Parallel steps",
    { parallel_steps: true },
    "Two PCs compute two steps at once, the second from an estimate. It suits 8 steps or more.",
  ],
];

/** @param {Method} method */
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
  /** @param {Method} method */
  const choose = async (method) => {
    try {
      await queueComparison(method);
    } catch (error) {
      // ComfyUI's errors have a response, and their full text lists the nodes at fault.
      problem.textContent = error instanceof Error && !("response" in error) ? error.message : String(error);
      return;
    }
    dialog.close();
    const detail = "The result opens when both renderings are done.";
    app.extensionManager?.toast.add({ severity: "info", summary: "Comparison queued", detail, life: 8000 });
  };
  const text = "Renders this workflow twice: with a method that can be faster on a slow network, and exactly.";
  const choices = METHODS.map(([label, method, explanation]) =>
    element(
      "p",
      { className: "distorch-method" },
      element("button", { onclick: () => choose(method) }, label),
      explanation,
    ),
  );
  const dialog = openDialog(TITLE, [element("p", {}, text), ...choices, problem], []);
}

/** @param {Comparison} comparison */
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

/** @param {CustomEvent<Executed>} event */
function showResults({ detail }) {
  detail.output?.distorch_comparison?.forEach(showResult);
}

const COMMAND = { id: "distorch.compareWithExact", label: TITLE, function: chooseMethod };

app.registerExtension({
  name: "distorch.quality",
  commands: [COMMAND],
  menuCommands: [{ path: ["distorch"], commands: [COMMAND.id] }],
  getCanvasMenuItems: () => [{ content: TITLE, callback: chooseMethod }],
  setup() {
    document.head.append(element("link", { rel: "stylesheet", href: new URL("quality.css", import.meta.url).href }));
    api.addEventListener("executed", showResults);
  },
});
