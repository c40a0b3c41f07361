// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { StreamForecast, StreamPlan } from "../../api.gen";
import { gib } from "../../format";
import { Name, Sentence } from "../../ui";
import type { Part } from "./answers";
import { Figure } from "./Result";
import { Section } from "./Section";
import { forecastTime } from "./time";

export const frameRate = (fps: number) => (fps < 1 ? fps.toPrecision(2) : fps.toFixed(1));

function PlanDetails({ plan, playback }: { plan: StreamPlan; playback: number }) {
  return (
    <>
      <div class="planner-figures">
        <Figure value={frameRate(plan.fps)} unit="frames per second">
          {plan.real_time ? "Real time" : "Slower than real time"}: playback needs {playback}
        </Figure>
        <Figure value={forecastTime(plan.first_frame_seconds)} unit="to the first frame">
          Without loading and text encoder
        </Figure>
      </div>
      <ul class="planner-changes planner-approximations">
        {[...plan.samplers, plan.decoder].map(({ role, nodes, forward_seconds, peak_bytes }) => (
          <li key={role}>
            <div>
              <Name name={nodes.join(", ")} />
              <small>{role}</small>
            </div>
            <div class="end">
              {forecastTime(forward_seconds)} per forward
              <small>{gib(peak_bytes)}</small>
            </div>
          </li>
        ))}
      </ul>
      {plan.notes?.map((note) => (
        <p key={note} class="note">
          <Sentence text={note} />
        </p>
      ))}
    </>
  );
}

/** StreamResult shows the forecast of a stream with the ordinary sampler and with the step pipeline. */
export function StreamResult({ part, forecast }: { part: Part; forecast: StreamForecast }) {
  return (
    <>
      <Section part={part} title={part.answer?.title ?? ""} aside="Forecast, with decoding and transfers">
        <PlanDetails plan={forecast.ordinary} playback={forecast.playback_fps} />
      </Section>
      <Section part={part} title="With the step pipeline" aside={<span class="tag">Changes the output</span>}>
        {forecast.step_pipeline ? (
          <PlanDetails plan={forecast.step_pipeline} playback={forecast.playback_fps} />
        ) : (
          <p class="note">
            <Sentence text={`It does not fit: ${forecast.no_step_pipeline}`} />
          </p>
        )}
      </Section>
    </>
  );
}
