// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The command that compares a faster method with the exact image. quality_prompt.py rewrites the prompt, and
// quality_report.py returns the result that this file draws. The open workflow does not change.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

const TITLE = "Compare with the exact image";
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
const FRAME_MILLISECONDS = 1000 / 16;

function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Opens a modal dialog whose last row has the controls and Close.
function openDialog(content, controls) {
  const close = element("button", { onclick: () => dialog.close() }, "Close");
  const dialog = element(
    "dialog",
    { className: "distorch-quality", ariaLabel: TITLE, onclose: () => dialog.remove() },
    element("h2", {}, TITLE),
    ...content,
    element("footer", {}, ...controls, close),
  );
  dialog.onkeydown = (event) => event.stopPropagation(); // ComfyUI's shortcuts would take Escape and the arrows
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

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
  const choices = METHODS.map(([label, method, explanation]) =>
    element(
      "p",
      { className: "distorch-method" },
      element("button", { onclick: () => choose(method) }, label),
      explanation,
    ),
  );
  const dialog = openDialog([element("p", {}, text), ...choices, problem], []);
}

// Returns the controls that step through the frames of a video. show resolves when a frame is drawn.
function frameControls(count, first, show) {
  const slider = element("input", { type: "range", ariaLabel: "Frame", min: 0, max: count - 1, value: first });
  const playing = element("input", { type: "checkbox" });
  const position = element("span", {});
  const update = () => {
    position.textContent = `Frame ${slider.valueAsNumber + 1} of ${count}`;
    return show(slider.valueAsNumber);
  };
  let isDrawing = false;
  const timer = setInterval(async () => {
    if (!slider.isConnected) clearInterval(timer);
    if (!playing.checked || isDrawing) return;
    slider.value = (slider.valueAsNumber + 1) % count;
    isDrawing = true;
    await update();
    isDrawing = false;
  }, FRAME_MILLISECONDS);
  slider.oninput = update;
  update();
  return [element("label", {}, playing, " Play"), slider, position];
}

function showResult({ headline, visibility, thresholds, worst, sides }) {
  const images = sides.map(({ caption }) => element("img", { alt: caption }));
  const figures = images.map((image) =>
    element("figure", {}, element("a", { target: "_blank" }, image), element("figcaption", {}, image.alt)),
  );
  const show = (frame) => {
    images.forEach((image, i) => {
      image.src = image.parentElement.href = api.apiURL(`/view?${new URLSearchParams(sides[i].frames[frame])}`);
    });
    return Promise.allSettled(images.map((image) => image.decode()));
  };
  show(worst);
  const count = sides[0].frames.length;
  const note = `Click an image for its full size. The times are those of sampling, without loading. ${thresholds}`;
  openDialog(
    [
      element("p", { className: `distorch-verdict distorch-${visibility}` }, headline),
      element("div", {}, ...figures),
      element("small", {}, note),
    ],
    count > 1 ? frameControls(count, worst, show) : [],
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
