// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's readiness, failures and records of prompts. It only draws what lookahead/core/overview.py returns.

import { api } from "../../scripts/api.js";
import { drawButton, element, isolated, pair, redrawOnChange } from "./sidebar_elements.js";

/**
 * @typedef {{ state: string, text: string, versions: string }} Readiness
 * @typedef {{ what: string, error: string, fix: string, frames: string[] }} Failure
 * @typedef {{ id: string, machine: string, reason: string, has_succeeded: boolean, seconds: number }} PromptRecord
 * @typedef {{ readiness?: Readiness, failures?: Failure[], records?: PromptRecord[] }} Health
 */

const SHORT_ERROR_CHARACTERS = 200;

/**
 * Returns a button that lets the other GPUs try all failed or returned work again, and the line for its result.
 * @param {string} label
 */
export function drawRetry(label) {
  const result = element("p", "distorch-soft");
  result.role = "status";
  const button = drawButton(label, async () => {
    const answer = await api.fetchApi("/distorch/retry", { method: "POST" }).catch(() => undefined);
    result.replaceChildren(answer?.ok ? "" : "Nothing has changed: ComfyUI does not answer.");
  });
  return [element("div", "distorch-actions", button), result];
}

/** @param {Failure} failure */
function drawFailure({ what, error, fix, frames }) {
  const isLong = error.length > SHORT_ERROR_CHARACTERS;
  const shortError = isLong ? `${error.slice(0, SHORT_ERROR_CHARACTERS)}…` : error;
  const lines = [...(isLong ? [error] : []), ...frames].map((line) => element("p", "distorch-soft", isolated(line)));
  const made = element(
    "div",
    "distorch-item distorch-limit distorch-fault",
    element("p", "", element("b", "", isolated(what))),
    element("p", "", isolated(shortError)),
    element("p", "distorch-soft", isolated(fix)),
    ...(lines.length > 0 ? [element("details", "", element("summary", "distorch-soft", "Details"), ...lines)] : []),
  );
  made.toggleAttribute("data-failure");
  return made;
}

/** @param {PromptRecord} record */
function drawRecord({ machine, reason, has_succeeded: hasSucceeded, seconds }) {
  return element(
    "div",
    "distorch-item",
    pair(
      element("b", "", isolated(machine || "This ComfyUI")),
      hasSucceeded ? `${seconds.toFixed(1)} s` : "not finished",
    ),
    element("p", "distorch-soft", isolated(reason)),
  );
}

/** Returns the section of failures, the lines below the switch, the section of records, and the function that fills them. */
export function mountHealth() {
  const alerts = element("section", "");
  const readiness = element("div", "distorch-readiness distorch-soft");
  const list = element("div", "");
  const records = element("section", "", element("details", "", element("summary", "", "Where prompts ran"), list));
  const showFailures = redrawOnChange(alerts, (/** @type {Failure[]} */ failures) =>
    failures.length > 0 ? [...failures.map(drawFailure), ...drawRetry("Try again")] : [],
  );
  const showReadiness = redrawOnChange(readiness, (/** @type {string[]} */ lines) =>
    lines.map((line) => element("p", "", isolated(line))),
  );
  const showRecords = redrawOnChange(list, (/** @type {PromptRecord[]} */ all) => all.map(drawRecord).reverse());

  /** @param {Health} health */
  function update(health) {
    const { state = "off", text = "", versions = "" } = health.readiness ?? {};
    readiness.dataset.readiness = state;
    records.hidden = !health.records?.length;
    showFailures(health.failures ?? []);
    const isShownAbove = health.failures?.some(({ what }) => what === text);
    showReadiness(state === "off" || isShownAbove ? [versions] : [text, versions]);
    showRecords(health.records ?? []);
  }
  return { alerts, readiness, records, update };
}
