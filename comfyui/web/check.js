// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Check with my workflow, and the two reports. It draws the results of checks/workflow_results.py.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { drawSides, element, openDialog } from "./dialog.js";
import { describePrompt, post } from "./other_pcs.js";

/**
 * @typedef {import("./dialog.js").Frames} Frames
 * @typedef {{ loading: number, sampling: number, decoding: number }} Times
 * @typedef {{ worst: number, visibility: string, text: string, frames: Frames, differences: Frames }} Images
 * @typedef {Images & { name: string, times: Times | null, speed: string, pcs: string[], notes: string[], problem: string }} Row
 * @typedef {{ verdict: string, has_passed: boolean }} Verdict
 * @typedef {Verdict & { activity: string, problem: string, rows: Row[], offers_sharing: boolean, difference_gain: number }} Result
 */

const TITLE = "Check with my workflow";
const CHECK_PATH = "/distorch/workflow-check";
const NOTE =
  "Each time is one measurement. Loading includes copying the models, and does not count for the speed. " +
  "Details of an image can change on another GPU. It is a fault if the middle image is noise or black.";

/** @param {number} seconds */
const formatSeconds = (seconds) => `${seconds.toFixed(seconds < 10 ? 2 : 1)} s`;

/** @param {string} text */
const drawAlert = (text) => element("p", { role: "alert" }, `${text.replace(/\.$/, "")}.`);

/**
 * @param {string} title
 * @param {Node[]} content
 * @param {Node[]} controls
 */
function openCheckDialog(title, content, controls = []) {
  const dialog = openDialog(title, content, controls);
  dialog.classList.add("distorch-check");
  return dialog;
}

/**
 * Returns the JSON of an answer, or throws its reason.
 * @param {Promise<Response>} request
 */
async function readAnswer(request) {
  const answer = await request.catch(() => undefined);
  if (!answer) throw new Error("ComfyUI does not answer");
  if ([404, 405].includes(answer.status)) {
    throw new Error("this server lacks the feature; update and restart ComfyUI, and open its own page");
  }
  if (!answer.ok) throw new Error(await answer.text());
  return await answer.json();
}

/**
 * Returns a handler that runs one action at a time, and shows its error in a dialog.
 * @param {string} title
 * @param {() => Promise<unknown>} action
 */
function makeHandler(title, action) {
  let isRunning = false;
  return async () => {
    if (isRunning) return;
    isRunning = true;
    await action().catch((error) => openCheckDialog(title, [drawAlert(`This is not possible: ${error.message}`)]));
    isRunning = false;
  };
}

/**
 * @param {string[]} classes
 * @returns {Promise<boolean>}
 */
function askForConsent(classes) {
  const allow = element("button", {}, "Repeat these nodes");
  const dialog = openCheckDialog(
    TITLE,
    [
      element("p", {}, "The check must run these nodes of other packs several times:"),
      element("ul", {}, ...classes.map((name) => element("li", {}, name))),
      element(
        "p",
        {},
        "That is harmless for a LoRA loader or a model patch. Do not continue if one of them saves files, counts or calls a service.",
      ),
    ],
    [allow],
  );
  allow.onclick = () => dialog.close("allowed");
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "allowed")));
}

export const startCheck = makeHandler(TITLE, async () => {
  const body = await describePrompt();
  const { pcs, unknown_classes: classes } = await readAnswer(post(`${CHECK_PATH}/plan`, body));
  if (classes.length > 0 && !(await askForConsent(classes))) return;
  await readAnswer(post("/prompt", { ...body, extra_data: { ...body.extra_data, distorch_check: classes } }));
  const detail = `The workflow runs here, and then on ${pcs.join(", ")}. The result opens by itself.`;
  app.extensionManager?.toast.add({ severity: "info", summary: "Check queued", detail, life: 6000 });
});

export const saveReport = makeHandler("Save a report", async () => {
  const text = JSON.stringify(await readAnswer(api.fetchApi("/distorch/report")), null, 2);
  const href = URL.createObjectURL(new Blob([text], { type: "application/json" })); // A data URL may be too long.
  element("a", { href, download: "distorch-report.json" }).click();
});

export const copyReport = makeHandler("Copy a report", async () => {
  const { summary } = await readAnswer(api.fetchApi("/distorch/report"));
  // A page has no clipboard over plain HTTP, except on loopback.
  const isCopied = await navigator.clipboard?.writeText(summary).then(
    () => true,
    () => false,
  );
  const text = element("textarea", { value: summary, readOnly: true, rows: 16, ariaLabel: "Report" });
  const note = `${isCopied ? "This text is in your clipboard." : "Press Ctrl+C to copy this text."} Nothing was sent.`;
  openCheckDialog("Copy a report", [element("p", {}, note), text]).classList.add("distorch-summary-report");
  text.select();
});

/** @param {Row[]} rows */
function drawTimes(rows) {
  const head = ["", "Loading", "Sampling", "Decoding", "Speed"].map((text) => element("th", { scope: "col" }, text));
  const lines = rows.map(({ name, times, speed }) => {
    const cells = times
      ? [...[times.loading, times.sampling, times.decoding].map(formatSeconds), speed]
      : ["", "", "", "no result"];
    return element("tr", {}, element("th", { scope: "row" }, name), ...cells.map((text) => element("td", {}, text)));
  });
  return element("table", {}, element("tr", {}, ...head), ...lines);
}

/**
 * @param {Row} row
 * @param {Row} local
 * @param {number} gain
 */
function drawComparison(row, local, gain) {
  const name = element("bdi", {}, row.name);
  if (row.problem) return drawAlert(`No result for ${row.name}: ${row.problem}`);
  const sides = [
    { caption: local.name, frames: local.frames },
    { caption: `Sampled on ${row.pcs.join(", ")}`, frames: row.frames },
    { caption: `Difference × ${gain}`, frames: row.differences },
  ];
  const { images, controls } = drawSides(sides, row.worst);
  const text = element("p", {}, element("b", {}, name), `: ${[row.text, ...row.notes].join(" ")}`);
  return element("section", {}, text, images, ...(controls.length > 0 ? [element("footer", {}, ...controls)] : []));
}

function drawSharingOffer() {
  const advice = 'To always run like that, choose "All together" in the menu Route.';
  return element("p", { className: "distorch-offer" }, `One image was faster on all GPUs together. ${advice}`);
}

/** @param {Result} result */
function showResult({
  verdict,
  has_passed: hasPassed,
  problem,
  rows,
  offers_sharing: offersSharing,
  difference_gain: gain,
}) {
  const [local, ...others] = rows;
  /** @type {Node[]} */
  const content = [
    problem
      ? drawAlert(`The check is incomplete: ${problem}`)
      : element("p", { className: `distorch-verdict ${hasPassed ? "" : "distorch-slightly_visible"}` }, verdict),
  ];
  if (local) {
    content.push(drawTimes(rows), ...(offersSharing ? [drawSharingOffer()] : []));
    content.push(...others.map((row) => drawComparison(row, local, gain)), element("small", {}, NOTE));
  }
  openCheckDialog(TITLE, content, [element("button", { onclick: saveReport }, "Save a report")]).classList.add(
    "distorch-result",
  );
}

export const showLastResult = makeHandler(TITLE, async () => showResult(await readAnswer(api.fetchApi(CHECK_PATH))));

app.registerExtension({
  name: "distorch.check",
  setup() {
    api.addEventListener("distorch_check", (/** @type {CustomEvent<Result>} */ { detail }) => {
      if (!detail.activity) showResult(detail);
    });
  },
});
