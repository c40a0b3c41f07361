// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar tab. It only draws the view that sidebar/tab.py builds.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { mountRows } from "./gpu_rows.js";
import { expireReport, reportNextIfDue } from "./other_pcs.js";
import { mountPastPrompts } from "./past_prompts.js";
import { mountRoute } from "./route.js";
import { mountSetup } from "./setup.js";
import { mountPackQuestion } from "./setup_packs.js";
import { ACTIONS, attempt, changeSettings, useGPU } from "./sidebar_actions.js";
import { drawFix, element, isolated, redrawOnChange } from "./sidebar_elements.js";
import { followIcon } from "./sidebar_icon.js";
import { drawButtons, drawItem, mountKeyed, mountSummary, mountToggle } from "./view.js";

export { drawFix };

/**
 * @typedef {import("./view.js").View} View
 * @typedef {import("./view.js").Item} Item
 * @typedef {import("./view.js").Press} Press
 * @typedef {(action: () => Promise<unknown>) => Promise<boolean>} Run
 * @typedef {{ severity: string, what: string, fix: string }} Limit
 */

const POLL_MILLISECONDS = 2000;
// The server's planning thread needs about this long to see a click.
const FOLLOW_UP_MILLISECONDS = 400;
const NO_BADGE = { text: "", tone: "idle", working_gpus: 0 };
const ALERT_BADGE = { text: "!", tone: "warning", working_gpus: 0 };

/** @param {Limit} limit A problem on a screen of the setup. */
export function drawLimit({ severity, what, fix }) {
  const classes = `distorch-item distorch-limit ${severity === "note" ? "" : "distorch-fault"}`;
  return element("div", classes, element("p", "", isolated(what)), drawFix(fix));
}

/**
 * Returns the view of a server that has sent none.
 * @param {string} title
 * @param {string} fix
 * @returns {View}
 */
function describeFailure(title, fix) {
  return {
    pack_question: { unanswered: [], risk: "" },
    switch: null,
    alerts: [{ title, value: "", tone: "warning", bars: [], lines: [fix], buttons: [], details: [] }],
    rows: [],
    route: null,
    gain: null,
    prepare_next: null,
    check: null,
    links: [],
    folds: [],
    icon: ALERT_BADGE,
  };
}

/** @returns {Promise<View>} */
async function readView() {
  try {
    const answer = await api.fetchApi("/distorch/sidebar");
    const view = answer.ok && (await answer.json()).view;
    const fix =
      "Restart ComfyUI after an update of the node pack. On a coordinator's ComfyUI address, run `distorch open`.";
    if (view) return { icon: NO_BADGE, ...view }; // Until its restart, an updated pack serves the older view.
    return describeFailure(`This server has no data for the tab (status ${answer.status}).`, fix);
  } catch {
    return describeFailure("ComfyUI does not answer.", "This tab updates when it is back.");
  }
}

/**
 * Returns the switch of a boolean setting, and the function that updates it.
 * @param {Run} run
 */
function mountSwitch(run) {
  let setting = "";
  const toggle = mountToggle((isOn) => run(() => changeSettings(() => ({ [setting]: isOn }))));
  const label = element("span", "");
  const hint = element("p", "distorch-soft");
  const root = element("div", "distorch-setting", element("label", "", label, toggle.box), hint);
  /** @param {import("./view.js").Switch | null} value */
  function update(value) {
    root.hidden = !value;
    if (!value) return;
    setting = value.setting;
    if (label.textContent !== value.label) label.textContent = value.label;
    if (hint.textContent !== value.hint) hint.textContent = value.hint;
    toggle.update(value.is_on);
  }
  return { root, update };
}

function mountGain() {
  const title = element("h3", "");
  const summary = mountSummary();
  const root = element("section", "distorch-gain", title, summary.root);
  /** @param {import("./view.js").Gain | null} gain */
  function update(gain) {
    root.hidden = !gain;
    root.toggleAttribute("data-last-queue", gain?.is_queue === true);
    if (!gain) return;
    title.textContent = gain.title;
    summary.update(gain, gain.text);
  }
  return { root, update };
}

/**
 * @param {string} key
 * @param {Press} press
 */
function mountFold(key, press) {
  const title = element("span", "");
  const badge = element("span", "distorch-badge");
  const items = element("div", "");
  const prompts = mountPastPrompts();
  const content = element("div", "", items, prompts.root);
  const root = element("details", "distorch-fold", element("summary", "", title, badge), content);
  const showItems = redrawOnChange(items, (/** @type {Item[]} */ all) => all.map((item) => drawItem(item, press)));
  root.dataset.fold = key;
  /** @param {import("./view.js").Fold} fold */
  function update(fold) {
    title.textContent = fold.title;
    badge.textContent = fold.badge;
    badge.dataset.tone = fold.tone;
    showItems(fold.items);
    prompts.update(fold.prompts ?? []);
  }
  return { root, update };
}

/**
 * Fills the tab, and returns the function that draws a view.
 * @param {HTMLElement} tab
 * @param {() => void} refresh It reads the view again.
 * @returns {(view: View) => void}
 */
function mountView(tab, refresh) {
  /** @type {Run} */
  async function run(action) {
    const hasSucceeded = await attempt(action);
    refresh();
    return hasSucceeded;
  }
  /** @type {Press} */
  async function press({ action, values }) {
    await run(async () => await ACTIONS[action]?.(...values));
  }
  const drawItems = (/** @type {Item[]} */ items) => items.map((item) => drawItem(item, press));
  const packQuestion = mountPackQuestion();
  const mainSwitch = mountSwitch(run);
  const alerts = element("div", "distorch-alerts");
  const rows = mountRows(press, (key, isOn) => run(() => useGPU(key, isOn)));
  const route = mountRoute(refresh);
  const gain = mountGain();
  const prepareNext = mountSwitch(run);
  const check = element("section", "distorch-check-verdict");
  const folds = element("div", "distorch-folds");
  const links = element("div", "distorch-links");
  const gpus = element("section", "distorch-overview", mainSwitch.root, alerts, rows.root);
  const prepareSection = element("section", "", prepareNext.root);
  const main = element("div", "", gpus, route.root, gain.root, prepareSection, check);
  const showAlerts = redrawOnChange(alerts, drawItems);
  const showCheck = redrawOnChange(check, drawItems);
  const showLinks = redrawOnChange(links, (/** @type {View["links"]} */ buttons) => drawButtons(buttons, press));
  const showFolds = mountKeyed(folds, (key) => mountFold(key, press));
  alerts.role = check.role = "status";
  main.hidden = true;
  tab.append(packQuestion.root, main, links, folds);
  return (view) => {
    main.hidden = false;
    gpus.hidden = !view.switch && view.alerts.length === 0;
    prepareSection.hidden = !view.prepare_next;
    tab.toggleAttribute("data-has-other-gpus", view.rows.length > 1);
    packQuestion.update(view.pack_question);
    mainSwitch.update(view.switch);
    showAlerts(view.alerts);
    rows.update(view.rows);
    route.update(view.route);
    gain.update(view.gain);
    prepareNext.update(view.prepare_next);
    showCheck(view.check ? [view.check] : []);
    showLinks(view.links);
    showFolds(view.folds);
  };
}

/**
 * Fills the tab, and polls while it is visible. It returns a function that stops the polling.
 * @param {HTMLElement} container
 * @param {(view: View) => void} showIcon
 */
function mount(container, showIcon) {
  const tab = element("div", "distorch-tab", element("h2", "", "distorch"));
  const show = mountView(tab, () => {
    refresh();
    setTimeout(refresh, FOLLOW_UP_MILLISECONDS);
  });
  container.replaceChildren(tab);
  let isReading = false;
  async function refresh() {
    if (isReading || document.hidden || tab.offsetParent === null) return;
    isReading = true;
    reportNextIfDue();
    const view = await readView();
    isReading = false;
    show(view);
    showIcon(view);
  }
  expireReport();
  const timer = setInterval(refresh, POLL_MILLISECONDS);
  document.addEventListener("visibilitychange", refresh);
  requestAnimationFrame(refresh);
  const stopSetup = mountSetup(tab);
  return () => {
    clearInterval(timer);
    document.removeEventListener("visibilitychange", refresh);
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
    const showIcon = followIcon(readView);
    app.extensionManager?.registerSidebarTab?.({
      id: "distorch",
      type: "custom",
      icon: "pi pi-server distorch-icon",
      title: "distorch",
      tooltip: "distorch: your other GPUs",
      render(container) {
        stop?.();
        stop = mount(container, showIcon);
      },
      destroy: () => stop?.(),
    });
  },
});
