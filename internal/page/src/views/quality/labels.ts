// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityPoint, QualityVerdict } from "../../api.gen";

export const verdicts = {
  identical: { name: "Bit-identical", tone: "good" },
  within: { name: "Within tolerance", tone: "good" },
  differs: { name: "Differs", tone: "waiting" },
  beyond: { name: "Beyond tolerance", tone: "error" },
  not_finite: { name: "NaN or infinite", tone: "error" },
} as const satisfies Record<QualityVerdict, { name: string; tone: string }>;

/** Formats an error with three digits, as the commands do. An absent number is infinite. */
export function deviation(value: number | undefined): string {
  if (value === undefined) return "∞";
  const rounded = Number(value.toPrecision(3));
  return rounded !== 0 && (rounded < 1e-4 || rounded >= 1e5) ? rounded.toExponential() : String(rounded);
}

export function pointName(point: QualityPoint, axis: "step" | "tensor"): string {
  return axis === "step" ? `Step ${point.step}` : point.label;
}
