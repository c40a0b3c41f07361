// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { seconds } from "../../format";

/** Formats a time as the planner's sentences do. A forecast of minutes is not exact to the second. */
export function forecastTime(time: number): string {
  if (time >= 99.95 * 60) return `${(time / 3600).toFixed(1)}\u00a0h`;
  return time < 99.95 ? seconds(time) : `${(time / 60).toFixed(1)}\u00a0min`;
}
