// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's route of the next prompt, and the menu that chooses it. It only draws the view's route.

import { app } from "../../scripts/app.js";
import {
  AUTOMATIC,
  AUTOMATIC_SETTINGS,
  DIVIDE_VIDEOS,
  expireReport,
  MODEL_ROUTES,
  ROUTE,
  readSetting,
  readStoredSettings,
  SHARE_IMAGES,
  storeSettings,
} from "./other_pcs.js";
import { drawButton, element, isolated, redrawOnChange } from "./sidebar_elements.js";
import { mountSummary, SETTLE_MILLISECONDS } from "./view.js";

/**
 * @typedef {import("./view.js").Choice} Choice
 * @typedef {import("./view.js").Route} Route
 * @typedef {Record<string, unknown>} Settings
 * @typedef {(change: (stored: Settings) => Settings) => Promise<boolean>} Save
 */

const VIDEO_QUESTION =
  "May GPUs that round differently compute one video together? That can be faster, and changes small details.";
const TOGETHER_OFFER =
  "The GPUs of all your PCs together are expected to be faster with this model. That changes small details.";
const ALL_TOGETHER = "together";

/**
 * Returns the menu's entry for a stored value, also if the server does not offer it.
 * @param {Choice[]} choices
 * @param {unknown} value
 * @returns {Choice}
 */
function findChoice(choices, value) {
  const unlisted = { value: String(value), label: "A GPU that is not connected" };
  return choices.find((choice) => choice.value === value) ?? unlisted;
}

/** @param {Choice} choice */
function drawOption({ value, label }) {
  return new Option(isolated(label).textContent ?? "", value);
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
export function chooseInMenu(stored, model, choice) {
  if (!model) return chooseForAll(choice);
  const sharing = choice === AUTOMATIC ? { [SHARE_IMAGES]: true } : {};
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

  /** @param {Route} route */
  function update({ choice, choices, model: nextModel, is_for_model: isForModel }) {
    const isSameModel = nextModel === model;
    if (menu.matches(openSelector)) return;
    otherModels.replaceChildren("Other models: ", isolated(findChoice(choices, readSetting(ROUTE) || AUTOMATIC).label));
    otherModels.hidden = !isForModel;
    if (isSameModel && performance.now() < settledAt) return;
    const current = findChoice(choices, choice);
    showOptions(choices.includes(current) ? choices : [current, ...choices]);
    menu.value = choice;
    box.checked = isForModel;
    model = nextModel;
    scope.hidden = !model;
    scope.title = model;
    modelName.replaceChildren("Only for this model: ", isolated(model));
  }
  return { root, update };
}

/** @param {Save} save */
function drawVideoQuestion(save) {
  const allow = drawButton("Allow", () => save(() => ({ [DIVIDE_VIDEOS]: true })));
  const decline = drawButton("No", () => save(() => ({ [DIVIDE_VIDEOS]: false })));
  const actions = element("div", "distorch-actions", allow, decline);
  return element("div", "distorch-video-question", element("p", "distorch-soft", VIDEO_QUESTION), actions);
}

/**
 * @param {Save} save
 * @param {() => string} readModel It returns the model of the next prompt.
 */
function drawTogetherOffer(save, readModel) {
  const choose = drawButton("Use All together", () => {
    const model = readModel();
    return save((stored) => chooseInMenu(stored, model, ALL_TOGETHER));
  });
  const actions = element("div", "distorch-actions", choose);
  return element("div", "distorch-together-offer", element("p", "distorch-soft", TOGETHER_OFFER), actions);
}

/**
 * Returns the element with the route, and the function that updates it. Null hides it.
 * @param {() => unknown} refresh It reads the tab's content again.
 */
export function mountRoute(refresh) {
  const title = element("h3", "");
  const next = mountSummary();
  const warning = element("div", "");
  const failure = element("p", "distorch-warning");
  const menu = mountMenu(save);
  const question = drawVideoQuestion(save);
  let model = "";
  const offer = drawTogetherOffer(save, () => model);
  const root = element("section", "distorch-route", title, next.root, warning, menu.root, question, offer, failure);
  const showWarning = redrawOnChange(warning, (/** @type {string} */ text) =>
    text ? [element("p", "distorch-limit distorch-route-warning", isolated(text))] : [],
  );
  let saving = Promise.resolve(true);
  let shownChoices = "";
  failure.role = "alert";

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
    question.hidden = !route?.asks_about_videos;
    offer.hidden = !route?.offers_together;
    if (!route) return;
    model = route.model;
    // A new PC may have a file for whose absence ComfyUI has refused the open workflow.
    if (!route.is_preview && shownChoices !== JSON.stringify(route.choices)) expireReport();
    shownChoices = JSON.stringify(route.choices);
    root.dataset.route = route.place;
    title.textContent = route.title;
    next.update(route, route.reason);
    showWarning(route.warning);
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
