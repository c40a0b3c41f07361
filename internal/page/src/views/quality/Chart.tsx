// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityPoint, QualityReport } from "../../api.gen";
import { visible } from "../../ui";
import { deviation, pointName, verdicts } from "./labels";

// Heights in pixels. Horizontal positions are percentages, so that text keeps its size at every width.
const PLOT = 200;
const LANE = 36;
const MARGIN = 14;
const MAX_TICKS = 6;

/** A logarithmic axis has no place for zero or NaN, so these get a lane below and above it. */
function laneOf(point: QualityPoint): "zero" | "log" | "nan" {
  if (point.verdict === "not_finite" || point.relative_l2 === undefined) return "nan";
  return point.relative_l2 > 0 ? "log" : "zero";
}

/** Returns the vertical scale: whole decades that include every finite difference and the tolerance. */
function scaleOf({ points, tolerance }: QualityReport) {
  const exponents = [...points.filter((p) => laneOf(p) === "log").map((p) => p.relative_l2 ?? 0), tolerance ?? 0]
    .filter((value) => value > 0)
    .map(Math.log10);
  const high = exponents.length > 0 ? Math.floor(Math.max(...exponents)) + 1 : -2;
  const low = Math.min(exponents.length > 0 ? Math.floor(Math.min(...exponents)) : -6, high - 2);
  const top = MARGIN + (points.some((p) => laneOf(p) === "nan") ? LANE : 0);
  const height = exponents.length > 0 ? PLOT : PLOT / 2;
  const stride = Math.ceil((high - low) / MAX_TICKS);
  const at = (exponent: number) => top + ((high - exponent) / (high - low)) * height;
  const zero = top + height + LANE;
  return {
    at,
    zero,
    hasNaN: top > MARGIN,
    decades: Array.from({ length: Math.floor((high - low) / stride) + 1 }, (_, i) => high - i * stride),
    y: (p: QualityPoint) => ({ nan: MARGIN, zero, log: at(Math.log10(p.relative_l2 ?? 1)) })[laneOf(p)],
  };
}

function Lane({ y, label, kind }: { y: number; label: string; kind: string }) {
  return (
    <g>
      <rect class={`quality-lane-${kind}`} y={y - 12} width="100%" height="24" rx="6" />
      <text x="-10" y={y + 4} text-anchor="end">
        {label}
      </text>
    </g>
  );
}

/** Draws the relative L2 of every step or tensor on a logarithmic axis, with the tolerance. */
export function Chart({ report }: { report: QualityReport }) {
  const { points, axis, tolerance } = report;
  const scale = scaleOf(report);
  const x = (i: number) => `${((i + 0.5) / points.length) * 100}%`;
  const radius = points.length > 60 ? 2.5 : 4.5;
  const tickStride = Math.ceil(points.length / 8);
  const limit = tolerance ? scale.at(Math.log10(tolerance)) : scale.zero - LANE / 2;
  return (
    <div class="quality-chart">
      <svg
        width="100%"
        height={scale.zero + 52}
        role="img"
        aria-label={`${visible(report.headline)} The table has all values.`}
      >
        {scale.hasNaN && <Lane y={MARGIN} label="NaN, ∞" kind="nan" />}
        <Lane y={scale.zero} label="Equal" kind="zero" />
        {scale.decades.map((exponent) => (
          <g key={exponent}>
            <line class="quality-grid" x2="100%" y1={scale.at(exponent)} y2={scale.at(exponent)} />
            <text x="-10" y={scale.at(exponent) + 4} text-anchor="end">
              10
              <tspan dy="-5" font-size="10">
                {String(exponent).replace("-", "−")}
              </tspan>
            </text>
          </g>
        ))}
        {tolerance !== undefined && <line class="quality-limit" x2="100%" y1={limit} y2={limit} />}
        {points.map((point, i) => {
          const before = points[i - 1];
          const isJoined = axis === "step" && before && laneOf(before) === "log" && laneOf(point) === "log";
          return (
            isJoined && (
              <line key={i} class="quality-path" x1={x(i - 1)} y1={scale.y(before)} x2={x(i)} y2={scale.y(point)} />
            )
          );
        })}
        {points.map((point, i) => (
          <svg key={i} x={x(i)} y={scale.y(point)} class={`quality-${point.verdict}`} aria-hidden="true">
            <title>{`${visible(pointName(point, axis))}: ${verdicts[point.verdict].name}, relative L2 ${deviation(point.relative_l2)}`}</title>
            {verdicts[point.verdict].tone === "error" ? (
              <rect x={-radius} y={-radius} width={2 * radius} height={2 * radius} rx="1" transform="rotate(45)" />
            ) : (
              <circle r={radius} />
            )}
          </svg>
        ))}
        {points.map(
          (point, i) =>
            i % tickStride === 0 && (
              <text key={i} x={x(i)} y={scale.zero + 30} text-anchor="middle">
                {axis === "step" ? point.step : i + 1}
              </text>
            ),
        )}
        <text x="50%" y={scale.zero + 48} text-anchor="middle">
          {axis === "step" ? "Step" : "Tensor, in the order of the table"}
        </text>
      </svg>
    </div>
  );
}
