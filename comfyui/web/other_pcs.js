// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The settings that let other GPUs compute unchanged workflows, and the requests that belong to them.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

export const USE_OTHER_PCS = "distorch.useOtherPCs";
// This setting maps a GPU's key to the user's choice. A GPU without an entry keeps its default.
export const GPU_CHOICES = "distorch.gpus";
// This setting is "automatic", "here", "together" or a GPU's key. An empty value means "automatic".
export const ROUTE = "distorch.route";
// This setting maps the file name of a diffusion model to such a choice, which overrides ROUTE.
export const MODEL_ROUTES = "distorch.modelRoutes";
export const SHARE_IMAGES = "distorch.shareSingleImages";
export const AUTOMATIC = "automatic";
export const DIVIDE_VIDEOS = "distorch.divideVideos";
export const AUTOMATIC_SETTINGS = { [ROUTE]: AUTOMATIC, [SHARE_IMAGES]: true };
// setup/switch.py stores the same values after a first pairing.
const NEW_SETUP_SETTINGS = { ...AUTOMATIC_SETTINGS, [DIVIDE_VIDEOS]: true };
const PREPARE_NEXT = "distorch.prepareNext";
const ALLOWED_PACKS = "distorch.allowedPacks";
const DECLINED_PACKS = "distorch.declinedPacks";
const EDIT_MILLISECONDS = 500; // without a further edit, before the next prompt is reported
const PRESENCE_MILLISECONDS = 60_000; // The page reports its use at most this often.
// These nodes take a picture or upload a file when the page builds a prompt, which must wait for Run.
const CAPTURING_NODES = /Webcam|Load3D|Painter|RecordAudio/;
const MODEL_FILE = /\.safetensors$/i;
const INSTANT_MODES = ["instant", "instant-running"]; // The first is that of older frontends.

/** @param {string} id */
export const readSetting = (id) => app.extensionManager?.setting.get(id);

/**
 * @param {string} id
 * @param {unknown} value
 */
export const writeSetting = async (id, value) => await app.extensionManager?.setting.set(id, value);

/**
 * Returns the settings as ComfyUI has stored them. The page's copy lacks the changes of other pages and of the setup.
 * @returns {Promise<Record<string, unknown>>}
 */
export async function readStoredSettings() {
  const answer = await api.fetchApi("/settings");
  if (!answer.ok) throw new Error(`ComfyUI answers with status ${answer.status}`);
  return await answer.json();
}

/**
 * Stores settings in one write, and then updates the page's copy. writeSetting alone would skip a value that this copy
 * has already, and would not notice a refusal.
 * @param {Record<string, unknown>} values
 */
export async function storeSettings(values) {
  const answer = await post("/settings", values);
  if (!answer.ok) throw new Error(`ComfyUI answers with status ${answer.status}`);
  for (const [id, value] of Object.entries(values)) await writeSetting(id, value);
}

/** Updates the page's copy of the settings that a pairing has stored. */
export async function copyPairingSettings() {
  const stored = await readStoredSettings();
  await writeSetting(USE_OTHER_PCS, true);
  for (const id of Object.keys(NEW_SETUP_SETTINGS)) if (id in stored) await writeSetting(id, stored[id]);
}

// It is true if the switch had never been stored when this page was loaded, until the switch is turned on.
let isNewSetup = false;

/** Gives a new setup the route Automatic, and says so. Values that the user has stored stay. */
async function adoptAutomaticRoute() {
  isNewSetup = false;
  const stored = await readStoredSettings();
  const missing = Object.fromEntries(Object.entries(NEW_SETUP_SETTINGS).filter(([id]) => stored[id] == null));
  await storeSettings(missing);
  if (!(ROUTE in missing)) return;
  const detail = 'The route is "Automatic": each prompt runs on the GPUs that finish it first.';
  app.extensionManager?.toast.add({ severity: "info", summary: "distorch", detail, life: 8000 });
}

/** @param {unknown} isOn The switch's new value, from the tab or from ComfyUI's dialog. */
function followSwitch(isOn) {
  if (isOn && isNewSetup)
    adoptAutomaticRoute().catch((error) => console.warn("distorch: cannot store the route:", error));
}

/** Returns the body with which Run would queue the open workflow. */
export async function describePrompt() {
  const { output, workflow } = await app.graphToPrompt();
  return { prompt: output, client_id: api.clientId, extra_data: { extra_pnginfo: { workflow } } };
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
 * Tells distorch how many prompts Run is about to post, because the first one begins before the second arrives.
 * @param {CustomEvent<{batchCount?: number}>} event
 */
function announceQueue(event) {
  const count = event.detail?.batchCount ?? 1;
  if (count < 2) return;
  post("/distorch/queueing", { count }).catch((error) => console.warn("distorch: cannot announce the queue:", error));
}

// ComfyUI's Run takes no extra data, but it passes a position in the queue on to its request. Run on marks its prompt
// with a position that no client uses, and the request exchanges that mark for the GPU's name.
/** @type {Map<number, { name: string, isQueued: boolean }>} */
const markedRuns = new Map();
let nextMark = 0;

function translateMarks() {
  const fetchApi = api.fetchApi.bind(api);
  api.fetchApi = async (route, options) => {
    const mayBeMarked = markedRuns.size > 0 && route === "/prompt" && typeof options?.body === "string";
    const { number, ...body } = mayBeMarked ? JSON.parse(String(options?.body)) : { number: 0 };
    const run = markedRuns.get(number);
    if (!run) return await fetchApi(route, options);
    markedRuns.delete(number);
    body.extra_data = { ...body.extra_data, distorch_run_on: run.name };
    const answer = await fetchApi(route, { ...options, body: JSON.stringify(body) });
    run.isQueued = answer.ok;
    return answer;
  };
}

/**
 * Presses Run for one other GPU, so that seeds change as usual. Returns a sentence about the result.
 * @param {string} name
 */
export async function runOn(name) {
  if (nextMark === 0) translateMarks();
  const mark = Number.MAX_SAFE_INTEGER - nextMark++;
  const run = { name, isQueued: false };
  markedRuns.set(mark, run);
  await app.queuePrompt(mark, 1);
  return run.isQueued ? `The open workflow is queued for ${name}.` : "ComfyUI has not queued the workflow yet.";
}

/**
 * @param {string} id A setting with names that are separated by commas.
 * @param {string[]} names
 */
async function addNames(id, names) {
  if (names.length > 0) await writeSetting(id, [readSetting(id), ...names].filter(Boolean).join(", "));
}

/** @param {string[]} names The packs that the child process may import from now on. */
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
let isReportDue = true; // The open workflow may differ from the reported one.
let reportedPrompt = ""; // This is the JSON of the prompt that ComfyUI has, or "" if that is unknown.

/** Returns whether the tab shows the next prompt's route now. */
function isRouteVisible() {
  const tab = /** @type {HTMLElement | null} */ (document.querySelector(".distorch-tab"));
  return readSetting(USE_OTHER_PCS) === true && !document.hidden && Boolean(tab?.offsetParent);
}

async function postNext() {
  const body = hasCapturingNode(app.rootGraph ?? app.graph) ? { prompt: null } : await describePrompt();
  const prompt = JSON.stringify(body.prompt);
  // Moving a node changes only the workflow. That matters to a job, but not to the route.
  if (prompt === reportedPrompt && !readSetting(PREPARE_NEXT)) return;
  reportedPrompt = "";
  if ((await post("/distorch/next", body)).ok) reportedPrompt = prompt;
}

let reportedFiles = "";

/**
 * Returns the model files that a graph names. Unlike building its prompt, that runs no code of other packs.
 * @param {import("../../scripts/app.js").Graph | undefined} graph
 * @returns {unknown[]}
 */
function listModelFiles(graph) {
  return (graph?.nodes ?? []).flatMap((node) => [
    ...(node.widgets ?? []).map((widget) => widget.value).filter((value) => MODEL_FILE.test(String(value))),
    ...listModelFiles(node.subgraph),
  ]);
}

/** Returns whether other GPUs could begin before Run: after another model was chosen, or in Run (Instant). */
function mayWorkAhead() {
  if (readSetting(USE_OTHER_PCS) !== true) return false;
  const files = listModelFiles(app.rootGraph ?? app.graph).join("\n");
  const hasOtherFiles = files !== reportedFiles;
  reportedFiles = files;
  return hasOtherFiles || INSTANT_MODES.includes(app.extensionManager?.queueSettings?.mode ?? "");
}

/** Tells ComfyUI which prompt Run would queue now, if a job or the tab needs that. The reports stay in order. */
function reportNext() {
  isReportDue = !mayWorkAhead() && !readSetting(PREPARE_NEXT) && !isRouteVisible();
  if (isReportDue) return;
  reporting = reporting
    .then(postNext)
    .catch((error) => console.warn("distorch: cannot report the next prompt:", error));
}

/** Makes the next report complete, because ComfyUI may have lost the prompt, or may judge it differently now. */
export function expireReport() {
  isReportDue = true;
  reportedPrompt = "";
}

/** Sends the report that was left out while the tab was hidden or the switch was off. */
export function reportNextIfDue() {
  if (isReportDue && isRouteVisible()) reportNext();
}

let nextPresence = 0;

/** Tells ComfyUI that the user is here, so that the other GPUs keep their models or load them again. */
function reportPresence() {
  if (Date.now() < nextPresence || readSetting(USE_OTHER_PCS) !== true) return;
  nextPresence = Date.now() + PRESENCE_MILLISECONDS;
  post("/distorch/presence", {}).catch((error) => console.warn("distorch: cannot report the page's use:", error));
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
        "Your other GPUs, in this PC or in others, compute prompts of unchanged workflows. The distorch tab shows and changes each prompt's route. Their images can differ from ComfyUI's own by rounding.",
      onChange: followSwitch,
    },
    { id: ROUTE, name: "Where prompts run", type: "hidden", defaultValue: AUTOMATIC },
    { id: MODEL_ROUTES, name: "Where the prompts of each model run", type: "hidden", defaultValue: {} },
    { id: GPU_CHOICES, name: "GPUs that are switched on or off", type: "hidden", defaultValue: {} },
    { id: DECLINED_PACKS, name: "Node packs that were not allowed during setup", type: "hidden", defaultValue: "" },
    {
      id: SHARE_IMAGES,
      category: ["distorch", "Queue", "Single images"],
      name: "Also share single images",
      type: "boolean",
      defaultValue: false,
      sortOrder: 2,
      tooltip:
        "With Use my other GPUs, a single prompt runs on a faster GPU, or shares its steps with other GPUs, if it gains clearly. If you turn this off, the route Automatic keeps it on this GPU, unless it cannot run here.",
    },
    {
      id: DIVIDE_VIDEOS,
      category: ["distorch", "Queue", "Videos"],
      name: "Divide a video between GPUs that round differently",
      type: "boolean",
      defaultValue: false,
      sortOrder: 2,
      tooltip:
        "The route Automatic may let unequal GPUs compute each step of a video together. Details of the video then depend on each GPU's share.",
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
      category: ["distorch", "Queue", "Jobs"],
      name: "Run ComfyUI's own code on other GPUs",
      type: "boolean",
      defaultValue: true,
      sortOrder: 0,
      tooltip:
        "Your other GPUs compute queued prompts with ComfyUI's own models and kernels. If this is off, they take no queued prompts, and compute only split models, as with Run on and All together.",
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
  afterConfigureGraph: expireReport,
  nodeCreated: expireReport, // Opening a workflow in the API format calls no other hook.
  setup() {
    readStoredSettings()
      .then((stored) => {
        isNewSetup = stored[USE_OTHER_PCS] == null;
      })
      .catch((error) => console.warn("distorch: cannot read the settings:", error));
    /** @type {number | undefined} */
    let timer;
    document.addEventListener("visibilitychange", expireReport); // Another page may have reported its workflow.
    for (const type of ["pointermove", "pointerdown", "keydown"]) document.addEventListener(type, reportPresence, true);
    api.addEventListener("reconnected", expireReport);
    api.addEventListener("promptQueueing", announceQueue);
    api.addEventListener("promptQueued", () => {
      expireReport();
      reportNext();
    });
    api.addEventListener("graphChanged", () => {
      clearTimeout(timer);
      timer = setTimeout(reportNext, EDIT_MILLISECONDS);
    });
  },
});
