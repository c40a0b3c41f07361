// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar tab. It only draws what sidebar.py returns.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { makeCheckSections } from "./check.js";
import { mountChecks } from "./check_status.js";
import { mountGPUControls } from "./gpu_controls.js";
import { drawRetry, mountHealth } from "./health.js";
import { allowPacks, expireReport, reportNextIfDue } from "./other_pcs.js";
import { mountRoute } from "./route.js";
import { mountSetup } from "./setup.js";
import { mountPackQuestion } from "./setup_packs.js";
import { drawButton, drawTimes, element, fill, isolated, pair } from "./sidebar_elements.js";

/**
 * @typedef {{ checks?: import("./check_status.js").Check[] } & import("./health.js").Health} Checks
 * @typedef {{ kind: string, label: string, deployment?: string, bytes: number }} Owner
 * @typedef {{ name: string, total_bytes: number, free_bytes: number, owners: Owner[] }} Memory
 * @typedef {{ name: string, state: string, condition?: string, local: boolean, memories: Memory[] }} Machine
 * @typedef {{ name: string, title: string, state_text: string, text: string, cached: boolean }} Model
 * @typedef {{ label: string, time: number, text?: string }} Row
 * @typedef {{ headline: string, detail: string, rows: Row[] }} Measured
 * @typedef {{ title?: string, text?: string, rows?: Row[], options?: { text: string, detail: string }[] }} Comparison
 * @typedef {{ label: string, machine: string, state: string, step: number, steps: number, is_next?: boolean }} Prompt
 * @typedef {{ skipped: string[], unanswered?: string[], risk: string, failed: string[] }} Packs
 * @typedef {{ gpus?: import("./gpu_controls.js").GPU[], other_pcs?: string[], route?: import("./route.js").Route | null }} OtherGPUs
 * @typedef {OtherGPUs & { note: string, prompts: Prompt[], packs?: Packs, returned?: string[] }} Lookahead
 * @typedef {{ what: string, fix: string, command?: string }} Problem
 * @typedef {{ severity: string, what: string, fix: string }} Limit
 * @typedef {{ image?: Measured, last_queue?: Measured, comparison?: Comparison, lookahead?: Lookahead & Checks, limits?: Limit[] }} Work
 * @typedef {Work & { problem?: Problem, turned_off?: string[], machines?: Machine[], models?: Model[] }} Content
 */

const POLL_MILLISECONDS = 2000;
const COLOURS = ["#7c86f2", "#2fae9b", "#d874b4", "#4aa3e0", "#9bb83d", "#b183e8"];

/** @param {number} bytes */
function size(bytes) {
  return bytes >= 2 ** 30
    ? `${(bytes / 2 ** 30).toFixed(1)} GiB`
    : `${(bytes / 2 ** 20).toFixed(bytes < 10 * 2 ** 20 ? 1 : 0)} MiB`;
}

/**
 * @param {Model[]} models
 * @param {string | undefined} deployment
 */
function colourOf(models, deployment) {
  return COLOURS[models.findIndex((m) => m.name === deployment) % COLOURS.length] ?? "var(--distorch-other)";
}

/** @param {Measured} measured */
function drawMeasured({ headline, rows, detail }) {
  return [
    element("p", "distorch-headline", isolated(headline)),
    ...drawTimes(rows),
    element("p", "distorch-soft", isolated(detail.replaceAll(" %", "\u00a0%"))),
  ];
}

/** @param {Measured | undefined} image */
function drawImage(image) {
  if (!image) return [element("p", "distorch-soft", "The cluster has not sampled an image yet.")];
  return drawMeasured(image);
}

/** @param {Measured | undefined} queue */
function drawLastQueue(queue) {
  if (!queue) return [];
  const made = element("div", "", ...drawMeasured(queue));
  made.toggleAttribute("data-last-queue");
  return [element("h3", "", "Last queue"), made];
}

/** @param {string[]} notices One for each workflow that has returned to ComfyUI. */
function drawReturned(notices) {
  if (notices.length === 0) return [];
  return [
    ...notices.map((text) => element("p", "distorch-item distorch-limit", isolated(text))),
    ...drawRetry("Try my other GPUs again"),
  ];
}

/** @param {Comparison} comparison */
function drawComparison({ title = "", text = "", rows = [], options = [] }) {
  if (rows.length === 0) return [];
  return [
    element("h3", "", title),
    ...drawTimes(rows),
    element("p", "distorch-soft", isolated(text)),
    ...options.flatMap((option) => [
      element("p", "", isolated(option.text)),
      element("p", "distorch-soft", isolated(option.detail)),
    ]),
  ];
}

/** @param {Prompt} prompt */
function drawPrompt({ label, machine, state, step, steps, is_next: isNext }) {
  const isSampling = ["running", "sampling"].includes(state) && steps > 0;
  const ready = isNext ? "ready for Run" : "ready for its turn";
  const progress = isSampling ? `step ${step} of ${steps}` : state === "done" ? ready : state;
  const colour = state === "done" ? "var(--distorch-other)" : "var(--distorch-accent)";
  const title = element("span", "", element("b", "", isolated(machine || "This ComfyUI")));
  if (state === "running") title.append(" · current prompt");
  if (isNext) title.append(" · next image");
  return element(
    "div",
    "distorch-item",
    pair(title, element("span", "distorch-soft", progress)),
    element("div", "distorch-bar", fill(colour, state === "done" ? 1 : step / Math.max(steps, 1))),
    element("p", "distorch-soft distorch-one-line", isolated(label)),
  );
}

/** @param {Lookahead | undefined} lookahead */
function drawQueue(lookahead) {
  const { prompts = [], note = "" } = lookahead ?? {};
  if (prompts.length === 0 && !note) return [];
  const started = prompts.filter((prompt) => prompt.state !== "waiting");
  const reason = note || (started.length < prompts.length ? "Further prompts are waiting for a free GPU." : "");
  return [
    element("h3", "", "Queue"),
    ...started.map(drawPrompt),
    ...(reason ? [element("p", "distorch-item distorch-soft", isolated(reason))] : []),
  ];
}

/** @param {Packs | undefined} packs */
function drawPacks(packs) {
  const { unanswered = [], risk = "", failed = [] } = packs ?? {};
  const skipped = (packs?.skipped ?? []).filter((name) => !unanswered.includes(name)); // Setup asks about the others.
  if (skipped.length + failed.length === 0) return [];
  const offer = [
    element("p", "", "These packs run only in ComfyUI: ", isolated(skipped.join(", ")), "."),
    element("p", "distorch-soft", risk),
    element(
      "div",
      "distorch-actions",
      drawButton("Allow these packs", () => allowPacks(skipped)),
    ),
  ];
  return [
    element("h3", "", "Node packs"),
    ...(skipped.length > 0 ? [element("div", "distorch-item", ...offer)] : []),
    ...failed.map((text) => element("p", "distorch-item distorch-soft", isolated(text))),
  ];
}

/** @param {Model[]} models */
function drawModels(models) {
  if (models.length === 0) return [element("p", "distorch-soft", "No model is loaded on the cluster.")];
  return models.map((model) =>
    element(
      "div",
      "distorch-item",
      pair(element("b", "", fill(colourOf(models, model.name)), isolated(model.title)), model.state_text),
      element("p", "distorch-soft", isolated(model.text)),
    ),
  );
}

/**
 * @param {Machine} machine
 * @param {Model[]} models
 */
function drawMachine(machine, models) {
  const title = element("span", "", element("b", "", isolated(machine.name)), machine.local ? " · this PC" : "");
  const showsCondition = machine.state === "ready" || machine.condition === "unreachable";
  const label = (showsCondition && machine.condition?.replace("gpu_", "GPU ")) || machine.state;
  const classes = ["ready", "paused", "measuring"].includes(label) ? "" : "distorch-warning";
  // Only a test job shows that a PC is ready, and its result is above.
  const state = element("span", classes, label === "ready" ? "connected" : label);
  const memories = machine.memories.flatMap((memory) => [
    pair(isolated(memory.name), `${size(memory.free_bytes)} of ${size(memory.total_bytes)} free`, "distorch-memory"),
    element(
      "div",
      "distorch-bar",
      ...memory.owners.map((o) => fill(colourOf(models, o.deployment), o.bytes / memory.total_bytes)),
    ),
    ...memory.owners.map((o) =>
      pair(
        element("span", "", fill(colourOf(models, o.deployment)), isolated(o.label)),
        size(o.bytes),
        "distorch-soft",
      ),
    ),
  ]);
  return element("div", "distorch-item", pair(title, state), ...memories);
}

/** @param {string} fix Its backticks mark commands. */
export function drawFix(fix) {
  const parts = fix.split("`").map((part, i) => (i % 2 ? element("kbd", "", isolated(part)) : isolated(part)));
  return element("p", "distorch-soft", ...parts);
}

/** @param {Limit} limit A problem of one machine, or the wait of the running prompt. */
export function drawLimit({ severity, what, fix }) {
  const classes = `distorch-item distorch-limit ${severity === "note" ? "" : "distorch-fault"}`;
  return element("div", classes, element("p", "", isolated(what)), drawFix(fix));
}

/** @param {Problem} problem */
function drawProblem({ what, fix, command }) {
  const parts = [element("p", "distorch-headline", what), drawFix(fix)];
  return command ? [...parts, element("code", "", command)] : parts;
}

/** @returns {Promise<Content>} */
async function read() {
  try {
    const answer = await api.fetchApi("/distorch/sidebar");
    if (answer.ok) return await answer.json();
    const fix =
      "Restart ComfyUI after an update of the node pack. On a coordinator's ComfyUI address, run this command instead.";
    return {
      problem: {
        what: `This server has no data for the tab (status ${answer.status}).`,
        fix,
        command: "distorch open",
      },
    };
  } catch {
    return { problem: { what: "ComfyUI does not answer.", fix: "This tab updates when it is back." } };
  }
}

/** Unloads the models, and returns a sentence about the result. */
async function unload() {
  try {
    const answer = await api.fetchApi("/distorch/unload", { method: "POST" });
    return answer.ok ? String((await answer.json()).text) : `The models were not unloaded: ${await answer.text()}`;
  } catch {
    return "The models were not unloaded: ComfyUI does not answer.";
  }
}

/**
 * Fills the tab, and polls while it is visible. It returns a function that stops the polling.
 * @param {HTMLElement} container
 */
function mount(container) {
  const [problem, image, models, machines] = [
    element("section", ""),
    element("div", ""),
    element("div", ""),
    element("div", ""),
  ];
  const [queue, comparison] = [element("section", ""), element("section", "")];
  const [returned, lastQueue] = [element("section", ""), element("section", "")];
  const packs = element("section", "");
  const packQuestion = mountPackQuestion();
  const route = mountRoute(refresh);
  const controls = mountGPUControls(route.root);
  const machinesTitle = element("h3", "");
  const health = mountHealth();
  const limits = element("section", "");
  const checks = mountChecks();
  const [button, result] = [document.createElement("button"), element("p", "distorch-soft")];
  const checking = makeCheckSections();
  const sections = element(
    "div",
    "",
    health.alerts,
    checks.alerts,
    limits,
    element("section", "", controls.root, health.readiness),
    checking.check,
    returned,
    queue,
    lastQueue,
    health.records,
    packs,
    element("section", "", element("h3", "", "Last image on the cluster"), image),
    comparison,
    checks.section,
    element("section", "", element("div", "distorch-pair", element("h3", "", "Loaded models"), button), models, result),
    element("section", "", machinesTitle, machines),
  );
  button.textContent = "Unload";
  button.title = "Unload the models that ComfyUI loaded. They load again on their next use.";
  problem.role = result.role = "status";
  problem.append(element("p", "distorch-soft", "Reading the cluster…"));
  sections.hidden = true;
  const tab = element("div", "distorch-tab", element("h2", "", "distorch"), packQuestion.root, problem, sections);
  container.replaceChildren(tab);
  tab.append(checking.report);

  let [shown, shownReturns] = ["", ""];
  let isReading = false;
  async function refresh() {
    if (isReading || document.hidden || tab.offsetParent === null) return;
    isReading = true;
    reportNextIfDue();
    const content = await read();
    isReading = false;
    const names = content.lookahead?.other_pcs ?? [];
    checking.update(names);
    controls.update(content.lookahead?.gpus ?? [], names);
    route.update(content.lookahead?.route ?? null);
    if (shown === JSON.stringify(content)) return; // keeps the user's text selection
    shown = JSON.stringify(content);
    const loaded = content.models ?? [];
    sections.hidden = !content.machines;
    problem.hidden = !sections.hidden;
    button.hidden = !loaded.some((model) => model.cached);
    if (!button.hidden) result.replaceChildren();
    problem.replaceChildren(...(content.problem ? drawProblem(content.problem) : []));
    const notices = (content.turned_off ?? []).map((text) => element("p", "distorch-item", isolated(text)));
    queue.replaceChildren(...drawQueue(content.lookahead));
    health.update(content.lookahead ?? {});
    checks.update(content.lookahead?.checks ?? []);
    (sections.hidden ? problem : queue).prepend(...notices);
    limits.replaceChildren(...(content.limits ?? []).map(drawLimit));
    packQuestion.update(content.lookahead?.packs ?? {});
    packs.replaceChildren(...drawPacks(content.lookahead?.packs));
    const returns = content.lookahead?.returned ?? [];
    if (returns.join() !== shownReturns) returned.replaceChildren(...drawReturned(returns)); // keeps the focus otherwise
    shownReturns = returns.join();
    lastQueue.replaceChildren(...drawLastQueue(content.last_queue));
    image.replaceChildren(...drawImage(content.image));
    comparison.replaceChildren(...drawComparison(content.comparison ?? {}));
    models.replaceChildren(...drawModels(loaded));
    machinesTitle.textContent = content.machines?.length === 1 ? "PC" : "PCs";
    machines.replaceChildren(...(content.machines ?? []).map((machine) => drawMachine(machine, loaded)));
    if (!machines.firstChild) machines.append(element("p", "distorch-soft", "No PC has joined the cluster."));
  }
  button.onclick = async () => {
    button.disabled = true;
    const text = await unload();
    await refresh();
    result.replaceChildren(isolated(text));
    button.disabled = false;
  };
  expireReport();
  const timer = setInterval(refresh, POLL_MILLISECONDS);
  requestAnimationFrame(refresh);
  const stopSetup = mountSetup(tab);
  return () => {
    clearInterval(timer);
    stopSetup();
  };
}

app.registerExtension({
  name: "distorch.sidebar",
  setup() {
    const href = new URL("sidebar.css", import.meta.url).href;
    document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href }));
    /** @type {(() => void) | undefined} */
    let stop;
    app.extensionManager?.registerSidebarTab?.({
      id: "distorch",
      type: "custom",
      icon: "pi pi-server",
      title: "distorch",
      tooltip: "distorch cluster",
      render(container) {
        stop?.();
        stop = mount(container);
      },
      destroy: () => stop?.(),
    });
  },
});
