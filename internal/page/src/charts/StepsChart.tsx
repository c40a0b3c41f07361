// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Activity } from "../api.gen";
import { seconds } from "../format";
import { Legend, Sentence } from "../ui";
import { Details } from "./Details";
import { share, ticks } from "./scale";

/** The forecast of a step and its range, in seconds. */
interface Forecast {
  seconds: number;
  low?: number;
  high?: number;
}

/** The number of slow steps whose causes are listed below the chart. */
const SHOWN_CAUSES = 3;

function StepList({ times, marked }: { times: Activity["times"]; marked?: boolean }) {
  return (
    <ul class="chart-steps">
      {times.map((t) => (
        <li key={t.step}>
          {marked && <i class="chart-slow" />}
          Step {t.step} took {seconds(t.seconds)}
          {t.cause && <Sentence text={`: ${t.cause}`} />}
        </li>
      ))}
    </ul>
  );
}

/** Draws the time of every step so far, over the forecast and its range. */
export function StepsChart({ activity, forecast }: { activity: Activity; forecast?: Forecast }) {
  const { times, forecast_seconds: expected } = activity;
  if (times.length === 0) return <p class="soft">The first step has not ended yet.</p>;
  // The run may have another number of forwards per step than the plan, so the range is scaled to it.
  const scale = forecast?.seconds ? expected / forecast.seconds : 0;
  const [low, high] = [scale * (forecast?.low ?? 0), scale * (forecast?.high ?? 0)];
  // One very slow step, such as a first one that loads the model, must not flatten the others.
  const limit = 3 * Math.max(activity.step_seconds, expected);
  const top = 1.12 * Math.max(high, expected, ...times.map((t) => Math.min(t.seconds, limit)));
  const before = (times[0]?.step ?? 1) - 1;
  const count = Math.max(activity.steps, activity.step) - before;
  const left = (step: number) => share(step - before - 0.5, count);
  const steps = ticks(count, 4).map((n) => before + (n || 1));
  const slow = times.filter((t) => t.cause);
  const legend = [
    { label: "Step", class: "chart-dot" },
    ...(slow.length ? [{ label: "Slow step", class: "chart-slow" }] : []),
    ...(times.some((t) => t.seconds > top) ? [{ label: "Above the scale", class: "chart-above" }] : []),
    ...(expected ? [{ label: high > low ? "Forecast and its range" : "Forecast", class: "chart-dashes" }] : []),
  ];
  const label = `${times.length} steps with a median of ${seconds(activity.step_seconds)}, ${activity.comparison}.`;
  return (
    <div class="chart">
      <Legend items={legend} />
      <div
        class="chart-plot"
        style={{ "--dot": count > 60 ? "4px" : count > 30 ? "6px" : "8px" }}
        role="img"
        aria-label={label}
      >
        {high > low && <div class="chart-range" style={{ bottom: share(low, top), height: share(high - low, top) }} />}
        {ticks(top, 3).map((at) => (
          <div key={at} class="chart-level" style={{ bottom: share(at, top) }}>
            <span>{at ? seconds(at) : "0"}</span>
          </div>
        ))}
        {expected > 0 && <div class="chart-expected" style={{ bottom: share(expected, top) }} />}
        {[...new Set(steps.filter(Number.isInteger))].map((step) => (
          <span key={`n${step}`} class="chart-number" style={{ left: left(step) }}>
            {step}
          </span>
        ))}
        {times.map((t) => (
          <i
            key={`s${t.step}`}
            class={t.seconds > top ? "chart-above" : t.cause ? "chart-slow" : "chart-dot"}
            style={{ left: left(t.step), bottom: share(Math.min(t.seconds, top), top) }}
            title={`Step ${t.step}: ${seconds(t.seconds)}`}
          />
        ))}
      </div>
      {slow.length > 0 && <StepList times={slow.slice(-SHOWN_CAUSES)} marked />}
      <Details summary="Show every step as text">{() => <StepList times={times} />}</Details>
    </div>
  );
}
