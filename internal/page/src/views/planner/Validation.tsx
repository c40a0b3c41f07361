// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useState } from "preact/hooks";
import type { PlannerCatalogue } from "../../api.gen";
import { percent, seconds } from "../../format";
import { Card, Sentence } from "../../ui";

type Props = { validation: PlannerCatalogue["validation"] };

const signedPercent = (fraction: number) => `${fraction < 0 ? "−" : "+"}${percent(Math.abs(fraction))}`;

/** ErrorPlot has a dot for each measurement, placed by the error of its forecast. */
function ErrorPlot({ validation: { rows } }: Props) {
  const reach = Math.ceil(Math.max(0.25, ...rows.map(({ error }) => Math.abs(error))) * 4) / 4;
  const bins = new Map<number, number>();
  const dots = rows.map(({ error }, i) => {
    const bin = Math.round((error / reach) * 20);
    const level = bins.get(bin) ?? 0;
    bins.set(bin, level + 1);
    return <i key={i} style={{ left: `${50 + bin * 2.4}%`, bottom: `${2 + level * 8}px` }} />;
  });
  return (
    <div class="planner-errors" aria-hidden="true">
      <div style={{ height: `${10 + 8 * Math.max(...bins.values())}px` }}>{dots}</div>
      <small>{percent(reach)} too short</small>
      <small>Exact</small>
      <small>{percent(reach)} too long</small>
    </div>
  );
}

function Measurements({ validation: { rows } }: Props) {
  return (
    <table class="table planner-measurements">
      <thead>
        <tr>
          {["Published step", "Measured", "Forecast", "Error"].map((title) => (
            <th key={title} scope="col">
              {title}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row, i) => {
          const title = `${row.model} on ${row.gpu}`;
          return (
            <tr key={i}>
              <th scope="row">
                {row.source.startsWith("https://") ? (
                  <a href={row.source} target="_blank" rel="noreferrer">
                    {title}
                  </a>
                ) : (
                  title
                )}
                <small>{[row.size, row.format, row.program].filter(Boolean).join(" · ")}</small>
              </th>
              <td>{seconds(row.measured_seconds)}</td>
              <td>{seconds(row.forecast_seconds)}</td>
              <td>{signedPercent(row.error)}</td>
            </tr>
          );
        })}
      </tbody>
    </table>
  );
}

/** Validation shows how far forecasts were from published measurements. */
export function Validation({ validation }: Props) {
  const [open, setOpen] = useState(false);
  return (
    <Card title="How accurate are forecasts?">
      <p>
        <Sentence text={validation.headline} />
      </p>
      <ErrorPlot validation={validation} />
      <button type="button" class="small" aria-expanded={open} onClick={() => setOpen(!open)}>
        {open ? "Hide the measurements" : `Show the ${validation.rows.length} measurements`}
      </button>
      {open && <Measurements validation={validation} />}
    </Card>
  );
}
