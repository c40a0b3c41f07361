// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Lets the PC's owner use the setup from another device, with a code from ComfyUI's terminal. See setup/guard.py.

import { api } from "../../scripts/api.js";

/**
 * @typedef {import("./setup.js").Content} Content
 * @typedef {{ id: string, value: string }} Clicked
 */

const TOKEN_KEY = "distorch.ownerToken";
const SHOW_CODE = "show-code";
const ENTER_CODE = "enter-code";
const BEFORE_CODE = "To pair it from here, you need a code from its terminal.";
const WHERE_TO_LOOK =
  "The code is in the window or service log where ComfyUI runs. For a container, see `docker logs`. " +
  "ComfyUI's own log panel does not show it.";

let hasAskedForCode = false;
let codeError = "";

/**
 * Sends a request with the token that a code has given to this browser tab, if there is one.
 * @param {string} route
 * @param {RequestInit & { headers?: Record<string, string> }} [options]
 */
export function fetchAsOwner(route, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = { ...options.headers, ...(token && { "X-Distorch-Owner": token }) };
  return api.fetchApi(route, { ...options, headers });
}

/** @param {Clicked} [click] */
function makeOptions(click) {
  return click && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(click) };
}

/** @param {Clicked} click */
async function postCodeClick(click) {
  const answer = await api.fetchApi("/distorch/owner", makeOptions(click));
  codeError = answer.ok ? "" : await answer.text();
  const { token } = answer.ok ? await answer.json() : { token: "" };
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  hasAskedForCode = !token;
}

/** @returns {Promise<Content>} */
async function describeForVisitor() {
  const { state, title } = await (await api.fetchApi("/distorch/owner")).json();
  return { screen: { state: "refused", title, ...describeStep(state) }, error: codeError };
}

/**
 * A PC that is set up gets only a small button, because the rest of the tab needs the space.
 * @param {string} state
 */
function describeStep(state) {
  const show = { id: SHOW_CODE, label: "Show a code" };
  const enter = { id: ENTER_CODE, label: "Confirm", style: "primary", field: { label: "Code" } };
  if (hasAskedForCode) return { text: WHERE_TO_LOOK, actions: [enter, show] };
  if (state === "new") return { text: BEFORE_CODE, actions: [{ ...show, style: "primary" }] };
  return { text: "", actions: [{ ...show, label: "Change the setup" }] };
}

/**
 * Returns the setup's content after a click. A visitor gets the PC's state and the steps for the code instead.
 * @param {Clicked} [click]
 * @returns {Promise<Content | null>}
 */
export async function requestSetup(click) {
  const isForCode = click?.id === SHOW_CODE || click?.id === ENTER_CODE;
  if (isForCode) await postCodeClick(click);
  const token = sessionStorage.getItem(TOKEN_KEY);
  const answer = await fetchAsOwner("/distorch/setup", makeOptions(isForCode ? undefined : click));
  if (answer.status !== 403) return answer.ok ? await answer.json() : null;
  if (token && token === sessionStorage.getItem(TOKEN_KEY)) {
    sessionStorage.removeItem(TOKEN_KEY);
    codeError = "Your code's access has ended. It lasts one hour, or until ComfyUI restarts.";
  }
  return await describeForVisitor();
}
