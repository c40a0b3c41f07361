// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { Fragment } from "preact";
import type { Timeline, TimelineRow, TimelineSpan } from "../api.gen";
import { seconds } from "../format";
import { Legend, Name } from "../ui";
import { Details } from "./Details";
import { share, ticks } from "./scale";

type Kind = TimelineSpan["kind"];

/** The kinds of spans in the order of the legend. */
const KINDS: readonly [Kind, string][] = [
  ["compute", "Computing"],
  ["wait_weights", "Waiting for weights"],
  ["wait_peer", "Waiting for other GPUs"],
  ["transfer", "Sending"],
  ["queue", "Queued"],
];

/** Above this number of rows, the rows shrink. */
const DENSE_ROWS = 16;

function total(row: TimelineRow | undefined, kind: Kind): number {
  return (row?.spans ?? []).reduce((sum, s) => (s.kind === kind ? sum + s.end_seconds - s.start_seconds : sum), 0);
}

function RowName({ row }: { row: TimelineRow }) {
  if (row.kind === "exchange") return <>between the GPUs</>;
  if (row.kind === "copies") return <>offloaded weights</>;
  return (
    <>
      <Name name={row.name} />{" "}
      {row.device && (
        <span class="chart-device">
          <Name name={row.device} />
        </span>
      )}
    </>
  );
}

function place(span: TimelineSpan, max: number) {
  return { left: share(span.start_seconds, max), width: share(span.end_seconds - span.start_seconds, max) };
}

function Track({ row, forecast, max }: { row: TimelineRow; forecast?: TimelineRow; max: number }) {
  return (
    <div class="chart-track">
      {row.spans.map((span, i) => {
        const time = seconds(span.end_seconds - span.start_seconds);
        const title = `${KINDS.find(([kind]) => kind === span.kind)?.[1]}: ${time}`;
        const hasText = row.kind === "device" && span.kind !== "queue";
        return (
          <div key={i} class={`chart-span chart-${span.kind}`} style={place(span, max)} title={title}>
            {hasText && <span>{time}</span>}
          </div>
        );
      })}
      {row.kind === "device" &&
        forecast?.spans.map((span, i) => <div key={`f${i}`} class="chart-forecast" style={place(span, max)} />)}
    </div>
  );
}

interface TotalsProps {
  rows: TimelineRow[];
  kinds: typeof KINDS;
  forecast: Map<string, TimelineRow>;
}

/** The text alternative of the chart. */
function Totals({ rows, kinds, forecast }: TotalsProps) {
  return (
    <ul class="list">
      {rows.map((row) => (
        <li key={row.key}>
          <div>
            <RowName row={row} />
            <small>
              {kinds
                .filter(([kind]) => total(row, kind) >= 1e-4)
                .map(([kind, label]) => {
                  const expected = total(forecast.get(row.key), kind);
                  return `${label} ${seconds(total(row, kind))}${expected ? ` (forecast ${seconds(expected)})` : ""}`;
                })
                .join(" · ") || "Idle"}
            </small>
          </div>
        </li>
      ))}
    </ul>
  );
}

/** Draws a measured step over its forecast, or the forecast alone. */
export function StepTimeline({ measured, forecast }: { measured?: Timeline; forecast?: Timeline }) {
  const shown = measured ?? forecast;
  if (!shown) return null;
  const under = measured && forecast;
  const expected = new Map(under?.rows.map((row) => [row.key, row]));
  const max = Math.max(shown.seconds, under?.seconds ?? 0);
  const rows = shown.rows
    .filter((row) => row.kind === "device" || row.spans.length > 0)
    .sort((a, b) => a.pipeline - b.pipeline || Number(a.kind === "endpoint") - Number(b.kind === "endpoint"));
  const kinds = KINDS.filter(([kind]) => rows.some((row) => total(row, kind) > 0));
  const legend = kinds.map(([kind, label]) => ({ label, class: `chart-${kind}` }));
  const hasPipelines = rows.some((row) => row.pipeline > 0);
  const marks = ticks(max, 4);
  const label = `${measured ? "The last step took" : "A step is forecast to take"} ${seconds(shown.seconds)}.`;
  return (
    <div class="chart">
      <Legend items={under ? [...legend, { label: "Forecast", class: "chart-line" }] : legend} />
      <div class={rows.length > DENSE_ROWS ? "chart-rows chart-dense" : "chart-rows"} role="img" aria-label={label}>
        <div class="chart-grid">
          {marks.map((at) => (
            <i key={at} style={{ left: share(at, max) }}>
              <span>{at ? seconds(at) : "0"}</span>
            </i>
          ))}
        </div>
        {rows.map((row, i) => (
          <Fragment key={row.key}>
            {hasPipelines && row.pipeline !== rows[i - 1]?.pipeline && (
              <div class="chart-group">Pipeline {row.pipeline + 1}</div>
            )}
            <div class={`chart-row chart-row-${row.kind}`}>
              <div class="chart-name">
                <RowName row={row} />
              </div>
              <Track row={row} forecast={expected.get(row.key)} max={max} />
            </div>
          </Fragment>
        ))}
      </div>
      {shown.coarse && <p class="note">Some GPUs reported no details, so their waits are shown as computing.</p>}
      <Details summary="Show as text">{() => <Totals rows={rows} kinds={kinds} forecast={expected} />}</Details>
    </div>
  );
}
