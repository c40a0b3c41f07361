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

/**
 * Returns a part of a bar, or a legend's swatch.
 * @param {string} colour
 */
export function fill(colour, fraction = 0) {
  const made = element("i", "");
  made.style.background = colour;
  if (fraction) made.style.width = `${100 * fraction}%`;
  return made;
}

/**
 * Returns a bar for each time. The last row is the one that the others are compared with.
 * @param {{ label: string, time: number, text?: string }[]} rows
 */
export function drawTimes(rows) {
  const longest = Math.max(...rows.map((row) => row.time));
  return rows.flatMap((row, i) => {
    const colour = i < rows.length - 1 ? "var(--distorch-accent)" : "var(--distorch-other)";
    return [
      pair(isolated(row.label), row.text ?? ""),
      element("div", "distorch-bar", fill(colour, row.time / longest)),
    ];
  });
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
