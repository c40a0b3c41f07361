// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityPoint, QualityVerdict, QualityVisibility } from "../../api.gen";

export const verdicts = {
  identical: { name: "Bit-identical", tone: "good" },
  within: { name: "Within tolerance", tone: "good" },
  differs: { name: "Differs", tone: "waiting" },
  beyond: { name: "Beyond tolerance", tone: "error" },
  not_finite: { name: "NaN or infinite", tone: "error" },
} as const satisfies Record<QualityVerdict, { name: string; tone: string }>;

const visibilities = {
  not_visible: { name: "Not visible", tone: "good" },
  slightly_visible: { name: "Slightly visible", tone: "waiting" },
  clearly_visible: { name: "Clearly visible", tone: "error" },
} as const satisfies Record<QualityVisibility, { name: string; tone: string }>;

/** Returns the label of a report or a point. Images without a tolerance are labelled by their visibility. */
export function resultOf({ verdict, visibility }: { verdict: QualityVerdict; visibility?: QualityVisibility }) {
  return verdict === "differs" && visibility ? visibilities[visibility] : verdicts[verdict];
}

/** Formats an error with three digits, as the commands do. An absent number is infinite. */
export function deviation(value: number | undefined): string {
  if (value === undefined) return "∞";
  const rounded = Number(value.toPrecision(3));
  return rounded !== 0 && (rounded < 1e-4 || rounded >= 1e5) ? rounded.toExponential() : String(rounded);
}

export function pointName(point: QualityPoint, axis: "step" | "tensor"): string {
  return axis === "step" ? `Step ${point.step}` : point.label;
}
