// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The settings that let other GPUs compute unchanged workflows, and the requests that belong to them.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

export const USE_OTHER_PCS = "distorch.useOtherPCs";
// This setting maps a GPU's key to the user's choice. A GPU without an entry keeps its default.
export const GPU_CHOICES = "distorch.gpus";
const PREPARE_NEXT = "distorch.prepareNext";
const ALLOWED_PACKS = "distorch.allowedPacks";
const DECLINED_PACKS = "distorch.declinedPacks";
const EDIT_MILLISECONDS = 500; // without a further edit, before the next prompt is reported
// These nodes take a picture or upload a file when the page builds a prompt, which must wait for Run.
const CAPTURING_NODES = /Webcam|Load3D|Painter|RecordAudio/;

/** @param {string} id */
export const readSetting = (id) => app.extensionManager?.setting.get(id);

/**
 * @param {string} id
 * @param {unknown} value
 */
export const writeSetting = async (id, value) => await app.extensionManager?.setting.set(id, value);

/**
 * Returns the body with which Run would queue the open workflow.
 * @param {Record<string, unknown>} extra More of its extra_data.
 */
export async function describePrompt(extra = {}) {
  const { output, workflow } = await app.graphToPrompt();
  return { prompt: output, client_id: api.clientId, extra_data: { extra_pnginfo: { workflow }, ...extra } };
}

/**
 * @param {string} route
 * @param {unknown} body
 */
export function post(route, body) {
  const headers = { "Content-Type": "application/json" };
  return api.fetchApi(route, { method: "POST", headers, body: JSON.stringify(body) });
}

/**
 * Queues the open workflow for one other GPU, and returns a sentence about the result.
 * @param {string} name
 */
export async function runOn(name) {
  try {
    const answer = await post("/prompt", await describePrompt({ distorch_run_on: name }));
    return answer.ok ? `The open workflow is queued for ${name}.` : "The workflow has errors. Press Run to see them.";
  } catch {
    return "The workflow was not queued: ComfyUI does not answer.";
  }
}

/**
 * @param {string} id A setting with names that are separated by commas.
 * @param {string[]} names
 */
async function addNames(id, names) {
  if (names.length > 0) await writeSetting(id, [readSetting(id), ...names].filter(Boolean).join(", "));
}

/** @param {string[]} names The packs that the process that samples ahead may import from now on. */
export const allowPacks = (names) => addNames(ALLOWED_PACKS, names);

/** @param {string[]} names The packs that setup does not ask about again. */
export const declinePacks = (names) => addNames(DECLINED_PACKS, names);

/**
 * @param {import("../../scripts/app.js").Graph | undefined} graph
 * @returns {boolean}
 */
function hasCapturingNode(graph) {
  return (graph?.nodes ?? []).some((node) => CAPTURING_NODES.test(node.type) || hasCapturingNode(node.subgraph));
}

let reporting = Promise.resolve();

/** Tells ComfyUI which prompt Run would queue now. The reports stay in order. */
function reportNext() {
  if (!readSetting(PREPARE_NEXT)) return;
  reporting = reporting
    .then(async () => {
      await post("/distorch/next", hasCapturingNode(app.rootGraph ?? app.graph) ? {} : await describePrompt());
    })
    .catch((error) => console.warn("distorch: cannot report the next prompt:", error));
}

app.registerExtension({
  name: "distorch.otherPCs",
  settings: [
    {
      id: USE_OTHER_PCS,
      category: ["distorch", "Queue", "Other GPUs"],
      name: "Use my other GPUs",
      type: "boolean",
      defaultValue: false,
      sortOrder: 3,
      tooltip:
        "Your other GPUs, in this PC or in others, sample queued prompts of unchanged workflows. Their images differ from ComfyUI's own by rounding.",
    },
    { id: GPU_CHOICES, name: "GPUs that are switched on or off", type: "hidden", defaultValue: {} },
    { id: DECLINED_PACKS, name: "Node packs that were not allowed during setup", type: "hidden", defaultValue: "" },
    {
      id: "distorch.shareSingleImages",
      category: ["distorch", "Queue", "Single images"],
      name: "Also share single images",
      type: "boolean",
      defaultValue: false,
      sortOrder: 2,
      tooltip:
        "With Use my other GPUs, a workflow runs on the whole cluster if one image gains clearly, as with guidance, a batch or a faster second GPU.",
    },
    {
      id: PREPARE_NEXT,
      category: ["distorch", "Queue", "Next image"],
      name: "Prepare the next image",
      type: "boolean",
      defaultValue: false,
      sortOrder: 1,
      tooltip:
        "An idle GPU samples the prompt that Run would queue now. That uses power for images that you may never ask for. The seed must change after each Run, not before it.",
    },
    {
      id: "distorch.directJobs",
      category: ["distorch", "Queue", "Direct jobs"],
      name: "Run ComfyUI's own code on other GPUs",
      type: "boolean",
      defaultValue: true,
      sortOrder: 0,
      tooltip:
        "Your other NVIDIA GPUs compute with ComfyUI's own models and kernels, where their PC has the same ComfyUI. If this is off, distorch's agent computes there.",
    },
    {
      id: ALLOWED_PACKS,
      category: ["distorch", "Queue", "Allowed packs"],
      name: "Further node packs that may run ahead",
      type: "text",
      defaultValue: "",
      sortOrder: -1,
      tooltip:
        "Folder names, separated by commas. They are needed only if the distorch tab names packs that this system cannot confine.",
    },
  ],
  setup() {
    /** @type {number | undefined} */
    let timer;
    api.addEventListener("promptQueued", reportNext);
    api.addEventListener("graphChanged", () => {
      clearTimeout(timer);
      timer = setTimeout(reportNext, EDIT_MILLISECONDS);
    });
  },
});
