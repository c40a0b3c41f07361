// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The elements that all parts of the sidebar tab use.

/**
 * Returns an element. Strings become text, never markup.
 * @param {string} tag
 * @param {string} classes
 * @param {(Node | string)[]} children
 */
export function element(tag, classes, ...children) {
  const made = document.createElement(tag);
  made.className = classes;
  made.append(...children);
  return made;
}

/**
 * Isolates a text from the cluster, and makes its control characters visible.
 * @param {string} text
 */
export function isolated(text) {
  const escaped = text.replace(
    /[\p{Cc}\p{Bidi_Control}]/gu,
    (c) => `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
  return element("bdi", "", escaped);
}

/**
 * @param {Node | string} left
 * @param {Node | string} right
 */
export function pair(left, right, classes = "") {
  return element("div", `distorch-pair ${classes}`, element("span", "", left), element("span", "", right));
}

/** @param {string} fix Its backticks mark commands. */
export function drawFix(fix) {
  const parts = fix.split("`").map((part, i) => (i % 2 ? element("kbd", "", isolated(part)) : isolated(part)));
  return element("p", "distorch-soft", ...parts);
}

/**
 * Returns a button that is disabled while its action runs.
 * @param {string} text
 * @param {() => Promise<unknown>} action
 */
export function drawButton(text, action) {
  const button = document.createElement("button");
  button.append(isolated(text));
  button.onclick = async () => {
    button.disabled = true;
    await action();
    button.disabled = false;
  };
  return button;
}

/**
 * Returns a function that redraws parent only when its value has changed. That keeps the focus and open details.
 * @template T
 * @param {HTMLElement} parent
 * @param {(value: T) => HTMLElement[]} draw
 * @returns {(value: T) => void}
 */
export function redrawOnChange(parent, draw) {
  let shown = "";
  return (value) => {
    if (shown !== JSON.stringify(value)) parent.replaceChildren(...draw(value));
    shown = JSON.stringify(value);
  };
}
