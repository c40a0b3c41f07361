// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The effects of the sidebar's buttons. sidebar/view.py lists them as Action.

import { app } from "../../scripts/app.js";
import { copyReport, saveReport, showLastResult, startCheck } from "./check.js";
import {
  AUTOMATIC,
  allowPacks,
  expireReport,
  GPU_CHOICES,
  readStoredSettings,
  runOn,
  storeSettings,
} from "./other_pcs.js";
import { chooseInMenu } from "./route.js";
import { fetchAsOwner } from "./setup_owner.js";

/**
 * @param {"info" | "error"} severity
 * @param {string} detail
 */
function notify(severity, detail) {
  app.extensionManager?.toast.add({ severity, summary: "distorch", detail, life: severity === "info" ? 5000 : 15000 });
}

/**
 * Returns the JSON of an answer, or throws the server's reason.
 * @param {string} route
 */
async function send(route, body = {}) {
  const headers = { "Content-Type": "application/json" };
  const answer = await fetchAsOwner(route, { method: "POST", headers, body: JSON.stringify(body) });
  if (!answer.ok) throw new Error(await answer.text());
  return await answer.json();
}

/**
 * Runs an action, and returns whether it has succeeded. A failure is shown.
 * @param {() => Promise<unknown>} action
 */
export async function attempt(action) {
  try {
    await action();
    return true;
  } catch (error) {
    const isOffline = error instanceof TypeError || !(error instanceof Error);
    notify("error", isOffline ? "Nothing has changed: ComfyUI does not answer." : error.message);
    return false;
  }
}

let storing = Promise.resolve();

/**
 * Stores a change of the settings after the earlier ones.
 * @param {(stored: Record<string, unknown>) => Record<string, unknown>} change
 */
export async function changeSettings(change) {
  storing = storing.catch(() => {}).then(async () => await storeSettings(change(await readStoredSettings())));
  await storing;
  expireReport();
}

/**
 * @param {string} key
 * @param {boolean} isOn
 */
export function useGPU(key, isOn) {
  return changeSettings(({ [GPU_CHOICES]: stored }) => {
    const choices = stored && typeof stored === "object" && !Array.isArray(stored) ? stored : {};
    return { [GPU_CHOICES]: { ...choices, [key]: isOn } };
  });
}

async function openDashboard() {
  // A browser allows a new window only during the click, so it is opened before the link exists.
  const opened = window.open("", "_blank");
  if (!opened) throw new Error("The browser has blocked the dashboard's window. Allow pop-ups for this page.");
  opened.opener = null;
  try {
    opened.location.replace((await send("/distorch/dashboard")).link);
  } catch (error) {
    opened.close();
    throw error;
  }
}

/** @type {Record<string, (...values: string[]) => Promise<unknown>>} */
export const ACTIONS = {
  turn_on: (id) => changeSettings(() => ({ [id]: true })),
  use_gpu: (key) => useGPU(key, true),
  choose_automatic: (model) => changeSettings((stored) => chooseInMenu(stored, model, AUTOMATIC)),
  retry: () => send("/distorch/retry"),
  change_check: (pc, action) => send("/distorch/check-status", { pc, action }),
  run_on: async (name) => notify("info", await runOn(name)),
  allow_packs: (...names) => allowPacks(names),
  copy_report: copyReport,
  save_report: saveReport,
  start_check: startCheck,
  show_check: showLastResult,
  unload: async () => notify("info", (await send("/distorch/unload")).text),
  open_dashboard: openDashboard,
};
