// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's route of the next prompt, and the menu that chooses it. It only draws the server's lookahead.route.

import { app } from "../../scripts/app.js";
import {
  AUTOMATIC,
  AUTOMATIC_SETTINGS,
  expireReport,
  MODEL_ROUTES,
  ROUTE,
  ROUTE_OFFER_DISMISSED,
  readSetting,
  readStoredSettings,
  SHARE_IMAGES,
  storeSettings,
} from "./other_pcs.js";
import { drawButton, drawTimes, element, isolated, pair, redrawOnChange } from "./sidebar_elements.js";

/**
 * @typedef {{ value: string, label: string }} Choice
 * @typedef {{ label: string, seconds: number, is_measured: boolean }} Time
 * @typedef {{ name: string, pcs: string[] }} RemoteFile
 * @typedef {{ headline: string, reason: string, warning: string, times: Time[], files: RemoteFile[] }} Explanation
 * @typedef {Explanation & { is_preview: boolean, route: string }} Next
 * @typedef {{ choice: string, choices: Choice[], model: string, is_for_model: boolean }} Selection
 * @typedef {Selection & { is_offered: boolean, next: Next | null }} Route
 * @typedef {Record<string, unknown>} Settings
 * @typedef {(change: (stored: Settings) => Settings) => Promise<boolean>} Save
 */

const MAX_NAME_CHARACTERS = 60;
const MAX_TEXT_CHARACTERS = 240;
// For this long after a click, the server's answers may still have the previous choice.
const SETTLE_MILLISECONDS = 3000;
const OFFER =
  "New: distorch can run each prompt on the GPUs that finish it first. Another GPU can change details of an image.";

/**
 * @param {string} text
 * @param {number} limit In characters.
 */
function shorten(text, limit = MAX_NAME_CHARACTERS) {
  const characters = [...text];
  return characters.length > limit ? `${characters.slice(0, limit).join("")}…` : text;
}

/**
 * @param {number} seconds
 * @param {boolean} isInMinutes
 */
function formatTime(seconds, isInMinutes) {
  const count = isInMinutes ? seconds / 60 : seconds;
  return `${count.toFixed(count < 1 ? 2 : count < 10 ? 1 : 0)} ${isInMinutes ? "min" : "s"}`;
}

/**
 * Returns the start of a text. If it is long, all of it is folded below.
 * @param {string} text
 * @param {string} classes
 */
function drawText(text, classes) {
  if (!text) return [];
  const start = shorten(text, MAX_TEXT_CHARACTERS);
  const block = element("div", classes, element("p", "", isolated(start)));
  if (start !== text) block.append(element("details", "", element("summary", "", "Details"), isolated(text)));
  return [block];
}

/** @param {Time[]} times */
function drawRouteTimes(times) {
  const isInMinutes = times.some(({ seconds }) => seconds >= 600); // One unit keeps them comparable.
  const rows = times.map(({ label, seconds, is_measured: isMeasured }) => ({
    label: shorten(label),
    time: seconds,
    text: `${formatTime(seconds, isInMinutes)}, ${isMeasured ? "measured" : "expected"}`,
  }));
  // A single bar would compare nothing.
  return rows.length > 1 ? drawTimes(rows) : rows.map(({ label, text }) => pair(isolated(label), text));
}

/** @param {RemoteFile} file */
function drawFile({ name, pcs }) {
  const holders = shorten(pcs.map((pc) => shorten(pc)).join(", "), 2 * MAX_NAME_CHARACTERS);
  const place = pcs.length > 0 ? [" is on ", isolated(holders), "."] : [" is on another PC."];
  const line = element("p", "distorch-soft distorch-route-file", element("b", "", isolated(shorten(name))), ...place);
  line.title = `${name}: ${pcs.join(", ")}`;
  return line;
}

/** @param {Next | null} next */
function drawNext(next) {
  if (!next) return [element("p", "distorch-soft", "Open a workflow to see where it will run.")];
  return [
    element("p", "distorch-soft", next.is_preview ? "Next prompt" : "The last prompt, with a new seed"),
    element("p", "distorch-headline", isolated(shorten(next.headline))),
    ...drawRouteTimes(next.times),
    ...drawText(next.reason, "distorch-soft distorch-route-text"),
    ...next.files.map(drawFile),
    ...drawText(next.warning, "distorch-limit distorch-route-text distorch-route-warning"),
  ];
}

/**
 * Returns the menu's entry for a stored value, also if the server does not offer it.
 * @param {Choice[]} choices
 * @param {unknown} value
 * @returns {Choice}
 */
function findChoice(choices, value) {
  const unlisted = { value: String(value), label: value ? "A GPU that is not connected" : "As before" };
  return choices.find((choice) => choice.value === value) ?? unlisted;
}

/** @param {Choice} choice */
function drawOption({ value, label }) {
  return new Option(isolated(shorten(label)).textContent ?? "", value);
}

/**
 * Returns the settings that give all models a choice.
 * @param {string} choice
 */
function chooseForAll(choice) {
  return choice === AUTOMATIC ? AUTOMATIC_SETTINGS : { [ROUTE]: choice };
}

/**
 * Returns the settings that give one model a choice, or that remove its choice if that is "".
 * @param {Settings} stored
 * @param {string} model
 * @param {string} choice
 */
function chooseForModel(stored, model, choice) {
  const routes = stored[MODEL_ROUTES];
  const entries = routes && typeof routes === "object" && !Array.isArray(routes) ? Object.entries(routes) : [];
  const others = entries.filter(([file]) => file !== model);
  return { [MODEL_ROUTES]: Object.fromEntries(choice ? [...others, [model, choice]] : others) };
}

/**
 * Returns the settings after a choice in the menu.
 * @param {Settings} stored
 * @param {string} model It is "" for all models.
 * @param {string} choice
 */
function chooseInMenu(stored, model, choice) {
  if (!model) return chooseForAll(choice);
  // Without a general route, this setting would also move the single prompts of all other models.
  const sharing = choice === AUTOMATIC && stored[ROUTE] ? { [SHARE_IMAGES]: true } : {};
  return { ...sharing, ...chooseForModel(stored, model, choice) };
}

/**
 * Returns the menu with its checkbox, and the function that updates both. The elements are never replaced.
 * @param {Save} save
 */
function mountMenu(save) {
  const menu = document.createElement("select");
  const box = Object.assign(document.createElement("input"), { type: "checkbox" });
  const modelName = element("span", "distorch-one-line");
  const scope = element("label", "distorch-switch", box, modelName);
  const otherModels = element("p", "distorch-soft distorch-route-others");
  const root = element("div", "", element("label", "distorch-route-menu", "Route", menu), scope, otherModels);
  const showOptions = redrawOnChange(menu, (/** @type {Choice[]} */ choices) => choices.map(drawOption));
  const openSelector = CSS.supports("selector(:open)") ? ":open" : ":focus";
  let model = "";
  let settledAt = 0;

  /** @param {(stored: Settings) => Settings} change */
  async function saveClick(change) {
    settledAt = Number.POSITIVE_INFINITY;
    settledAt = (await save(change)) ? performance.now() + SETTLE_MILLISECONDS : 0;
  }
  menu.onchange = () => {
    const chosenModel = box.checked ? model : "";
    const choice = menu.value;
    return saveClick((stored) => chooseInMenu(stored, chosenModel, choice));
  };
  box.onchange = () => {
    const chosenModel = model;
    const choice = box.checked ? menu.value : "";
    return saveClick((stored) => chooseForModel(stored, chosenModel, choice));
  };

  /** @param {Selection} selection */
  function update({ choice, choices, model: nextModel, is_for_model: isForModel }) {
    const isSameModel = nextModel === model;
    if (menu.matches(openSelector)) return;
    otherModels.replaceChildren("Other models: ", isolated(shorten(findChoice(choices, readSetting(ROUTE)).label)));
    otherModels.hidden = !isForModel;
    if (isSameModel && performance.now() < settledAt) return;
    const current = findChoice(choices, choice);
    showOptions(choices.includes(current) ? choices : [current, ...choices]);
    menu.value = choice;
    // Without a choice, a tick has nothing to store. It waits for the menu.
    box.checked = isForModel || (box.checked && isSameModel && !choice);
    model = nextModel;
    scope.hidden = !model;
    scope.title = model;
    modelName.replaceChildren("Only for ", isolated(model));
  }
  return { root, update };
}

/** @param {Save} save */
function drawOffer(save) {
  const accept = drawButton("Use Automatic", () => save(() => chooseForAll(AUTOMATIC)));
  const dismiss = drawButton("Dismiss", () => save(() => ({ [ROUTE_OFFER_DISMISSED]: true })));
  dismiss.className = "distorch-route-dismiss";
  const actions = element("div", "distorch-actions", accept, dismiss);
  return element("div", "distorch-limit distorch-route-offer", element("p", "", OFFER), actions);
}

/**
 * Returns the element with the route, and the function that updates it. Null hides it.
 * @param {() => unknown} refresh It reads the tab's content again.
 */
export function mountRoute(refresh) {
  const next = element("div", "");
  const failure = element("p", "distorch-warning");
  const menu = mountMenu(save);
  const offer = drawOffer(save);
  const root = element("div", "distorch-route", next, menu.root, failure, offer);
  const showNext = redrawOnChange(next, drawNext);
  let saving = Promise.resolve(true);
  let shownChoices = "";
  failure.role = "alert";
  root.hidden = true;

  /**
   * Stores a change after the earlier ones, and returns whether that has succeeded.
   * @param {(stored: Settings) => Settings} change
   */
  function save(change) {
    saving = saving.then(async () => {
      try {
        await storeSettings(change(await readStoredSettings()));
      } catch (error) {
        failure.replaceChildren(`Your choice was not saved (${error}). Check that ComfyUI runs, and choose again.`);
        return false;
      }
      failure.replaceChildren();
      expireReport();
      refresh();
      return true;
    });
    return saving;
  }

  /** @param {Route | null} route */
  function update(route) {
    root.hidden = !route;
    if (!route) return;
    // A new PC may have a file for whose absence ComfyUI has refused the open workflow.
    if (!route.next?.is_preview && shownChoices !== JSON.stringify(route.choices)) expireReport();
    shownChoices = JSON.stringify(route.choices);
    root.dataset.route = route.next?.route ?? "";
    offer.hidden = !route.is_offered || readSetting(ROUTE_OFFER_DISMISSED) === true;
    showNext(route.next);
    menu.update(route);
  }
  return { root, update };
}

app.registerExtension({
  name: "distorch.route",
  setup() {
    const href = new URL("route.css", import.meta.url).href;
    document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href }));
  },
});
