// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The badge on the sidebar's icon. It draws a field of the tab's view, and reads that view while the tab is closed.

import { api } from "../../scripts/api.js";

/**
 * @typedef {import("./view.js").View} View
 * @typedef {{ exec_info?: { queue_remaining?: number } } | null} QueueStatus
 */

const BUSY_MILLISECONDS = 3000;
const IDLE_MILLISECONDS = 60_000;

/**
 * Sets the badge through styles, because the frontend creates the icon's element again, and has no colours for badges.
 * @param {View["icon"]} icon
 */
function draw({ text, tone }) {
  const root = document.documentElement;
  root.style.setProperty("--distorch-badge", text ? JSON.stringify(text) : "none");
  root.dataset.distorchBadge = tone;
}

/**
 * Keeps the badge current. It returns the function to which the open tab passes each view.
 * @param {() => Promise<View>} readView
 * @returns {(view: View) => void}
 */
export function followIcon(readView) {
  /** @type {number | undefined} */
  let timer;
  let hasOtherGPUs = false;
  let hasQueue = false;
  let isBusy = false; // The timer has the short interval.

  /** @param {boolean} isSoon */
  function schedule(isSoon) {
    isBusy = isSoon;
    clearTimeout(timer);
    timer = setTimeout(poll, isSoon ? BUSY_MILLISECONDS : IDLE_MILLISECONDS);
  }

  /** @param {View} view The open tab passes one more often than the timer would read it. */
  function show(view) {
    draw(view.icon);
    hasOtherGPUs = view.rows.length > 1;
    schedule(hasOtherGPUs && (hasQueue || view.icon.working_gpus > 0));
  }

  async function poll() {
    isBusy = false;
    if (!document.hidden) show(await readView());
  }

  api.addEventListener("status", (/** @type {CustomEvent<QueueStatus>} */ { detail }) => {
    hasQueue = Boolean(detail?.exec_info?.queue_remaining);
    if (hasQueue && hasOtherGPUs && !isBusy) schedule(true);
  });
  api.addEventListener("reconnecting", poll); // ComfyUI has stopped answering.
  api.addEventListener("reconnected", poll);
  document.addEventListener("visibilitychange", () => document.hidden || schedule(true));
  schedule(true);
  return show;
}
