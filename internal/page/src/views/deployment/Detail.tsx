// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Activity, LiveDeployment } from "../../api.gen";
import { PerfettoButton, StepsChart, StepTimeline } from "../../charts";
import { ago, duration, gib, seconds } from "../../format";
import { href } from "../../router";
import { now, objects } from "../../state/live";
import { Card, Name, ownerColour, PageHead, Stat, Troubles } from "../../ui";
import { RecentHistory } from "../history/Recent";
import { FasterPlan, Losses, Reasons, Upgrades } from "./Advice";
import { DeploymentStatus, partsOf } from "./common";
import { Layout, LayoutLegend } from "./Layout";
import { Entries } from "./List";
import { UnloadButton } from "./Unload";

interface Props {
  deployment: LiveDeployment;
  activity: Activity | undefined;
}

export function Detail({ deployment: d }: { deployment: LiveDeployment }) {
  const activity = objects.activity.value.get(d.name);
  const model = objects.deployment.value.get(d.part_of ?? "");
  const parts = partsOf(d);
  return (
    <div class="stack deployment-detail" style={{ "--owner": ownerColour(d.name) }}>
      <PageHead
        title={d.title}
        status={<DeploymentStatus deployment={d} />}
        answer={
          <>
            <Name name={(d.state === "ready" && activity?.headline) || d.headline} />
            <span class="deployment-description soft">
              <Name name={d.description} />
              {model && (
                <>
                  {" "}
                  · {d.role_text} of{" "}
                  <a href={href(["deployments", model.name])}>
                    <Name name={model.title} />
                  </a>
                </>
              )}
            </span>
          </>
        }
        actions={<UnloadButton deployment={d} small={false} onDone={() => location.assign(href(["deployments"]))} />}
      />
      <Troubles troubles={d.troubles} />
      <FasterPlan deployment={d} />
      <LoadingProgress deployment={d} />
      <Figures deployment={d} activity={activity} />
      <Charts deployment={d} activity={activity} />
      {d.layout && (
        <div class="deployment-columns">
          <Card title="Where the model is" aside={<LayoutLegend layout={d.layout} />}>
            <Layout layout={d.layout} />
            <p class="deployment-numerics">
              <b>
                <Name name={d.layout.summary} />
              </b>{" "}
              <span class="soft">
                <Name name={d.numerics ?? ""} />
              </span>
            </p>
          </Card>
          <Losses deployment={d} />
        </div>
      )}
      {!d.layout && <RecentHistory limit={5} />}
      {parts.length > 0 && (
        <Card title="Used with this model">
          <Entries deployments={parts} />
        </Card>
      )}
      {d.layout && (
        <div class="deployment-columns">
          <Reasons deployment={d} />
          {d.state === "ready" && <Upgrades deployment={d} />}
        </div>
      )}
    </div>
  );
}

function LoadingProgress({ deployment }: { deployment: LiveDeployment }) {
  if (deployment.progress.length === 0) return null;
  return (
    <Card title="Loading">
      <ul class="deployment-loading">
        {deployment.progress.map((p) => (
          <li key={p.machine}>
            <Name name={p.machine} />
            <Meter fraction={p.total_bytes ? p.done_bytes / p.total_bytes : 0} />
            <span class="soft">
              <Name name={p.text} />
              {p.total_bytes > 0 && ` · ${gib(p.done_bytes)} of ${gib(p.total_bytes)}`}
              {p.left_seconds ? ` · ${duration(p.left_seconds)} left` : ""}
            </span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

/** A bar that repeats the figures beside it. With few steps it has one segment for each. */
function Meter({ fraction, steps = 1 }: { fraction: number; steps?: number }) {
  return (
    <div class="deployment-meter" aria-hidden="true" style={{ "--steps": steps > 50 ? 1 : steps }}>
      <i style={{ width: `${100 * fraction}%` }} />
    </div>
  );
}

/** Returns the ratio of a run's forecast to the plan's. A run may have more or fewer forwards per step. */
function scaleToRun(planSeconds: number, activity: Activity | undefined): number {
  return activity?.forecast_seconds && planSeconds ? activity.forecast_seconds / planSeconds : 1;
}

function Figures({ deployment: d, activity }: Props) {
  const { forecast, alone } = d;
  if (!forecast) return null;
  const scale = scaleToRun(forecast.step_seconds, activity);
  const unit = d.role === "diffusion" ? "per step" : "per call";
  const range =
    forecast.low_seconds && forecast.high_seconds
      ? `${seconds(scale * forecast.low_seconds)} to ${seconds(scale * forecast.high_seconds)}`
      : "";
  return (
    <Card>
      <div class="stats deployment-stats">
        <RunFigure activity={activity} />
        {activity?.step_seconds ? (
          <Stat label="Measured" value={seconds(activity.step_seconds)} unit={unit} note={activity.comparison} />
        ) : null}
        <Stat
          label={Math.abs(scale - 1) < 0.01 ? "Forecast" : "Forecast for this run"}
          value={seconds(scale * forecast.step_seconds)}
          unit={unit}
          note={
            <>
              {range}
              {range && <br />}
              {forecast.basis_text}
            </>
          }
        />
        {alone && (
          <Stat
            label={
              alone.machine ? (
                <>
                  On <Name name={alone.machine} /> alone, forecast
                </>
              ) : (
                "On one machine"
              )
            }
            value={alone.step_seconds ? seconds(scale * alone.step_seconds) : "Does not fit"}
            unit={alone.fits ? unit : undefined}
            note={alone.text}
          />
        )}
      </div>
    </Card>
  );
}

function RunFigure({ activity }: { activity: Activity | undefined }) {
  if (activity?.running) {
    const left = activity.ends_at ? (Date.parse(activity.ends_at) - now.value) / 1000 : 0;
    return (
      <Stat
        label={<Name name={activity.label || "This run"} />}
        value={activity.progress}
        unit={left >= 1 ? `about ${duration(left)} left` : undefined}
      >
        {activity.steps > 0 && <Meter fraction={activity.step / activity.steps} steps={activity.steps} />}
      </Stat>
    );
  }
  const last = activity?.last;
  // A run whose client was killed has no summary, so the summary is that of an earlier run.
  if (activity && (!last || Date.parse(last.ended) < Date.parse(activity.began))) {
    return <Stat label="Last run" value={activity.progress} note={<Name name={activity.label} />} />;
  }
  if (!last) return <Stat label="Last run" value="Not measured" note="No run since the coordinator started" />;
  return (
    <Stat
      label="Last run"
      value={seconds(last.seconds)}
      unit={last.steps > 1 ? `for ${last.steps} steps` : undefined}
      note={<Name name={[last.label, ago(last.ended, now.value)].filter(Boolean).join(" · ")} />}
    />
  );
}

function Charts({ deployment: { name, forecast, forecast_timeline }, activity }: Props) {
  if (!forecast) return null;
  const { step_seconds, low_seconds = step_seconds, high_seconds = step_seconds } = forecast;
  const measured = activity?.timeline;
  return (
    <div class="deployment-columns deployment-charts">
      <Card
        title={measured ? "The last step" : "One step, as forecast"}
        aside={measured && <PerfettoButton deployment={name} />}
      >
        <StepTimeline measured={measured} forecast={activity?.forecast_timeline ?? forecast_timeline} />
      </Card>
      {activity && activity.times.length > 0 && (
        <Card title={activity.running ? "Every step so far" : "Every step of the last run"}>
          <StepsChart activity={activity} forecast={{ seconds: step_seconds, low: low_seconds, high: high_seconds }} />
        </Card>
      )}
    </div>
  );
}
