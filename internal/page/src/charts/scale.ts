// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

/** Returns the multiples of a round interval (1, 2 or 5 times a power of ten) from 0 to max. There are at most count + 1. */
export function ticks(max: number, count: number): number[] {
  if (!(max > 0 && Number.isFinite(max))) return [0];
  const power = 10 ** Math.floor(Math.log10(max / count));
  const interval = power * ([1, 2, 5].find((n) => max / (n * power) < count + 1) ?? 10);
  return Array.from({ length: Math.floor(max / interval + 1e-9) + 1 }, (_, i) => i * interval);
}

/** Returns value as a CSS percentage of max. */
export function share(value: number, max: number): string {
  return `${max > 0 ? ((100 * value) / max).toFixed(2) : 0}%`;
}
