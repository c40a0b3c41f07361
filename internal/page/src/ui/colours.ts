// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

const PALETTE = ["a", "b", "c", "d", "e", "f"].map((token) => ({ colour: `var(--${token})`, lastUse: 0 }));
const assigned = new Map<string, (typeof PALETTE)[number]>();
let uses = 0;

/**
 * Returns the CSS colour of an owner, such as a deployment. Text on it has the colour var(--on).
 * A new owner gets the least recently used colour, because a hash would often give two owners the same.
 */
export function ownerColour(name: string): string {
  const entry = assigned.get(name) ?? PALETTE.reduce((a, b) => (b.lastUse < a.lastUse ? b : a));
  assigned.set(name, entry);
  entry.lastUse = ++uses;
  return entry.colour;
}
