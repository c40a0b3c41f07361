// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import type { PlannerAnswer, PlannerComparison, PlannerForecast, PlannerQuestion, PlannerSplit } from "../../api.gen";
import { gib } from "../../format";
import { Name, Sentence } from "../../ui";
import type { Part } from "./answers";
import { Changes } from "./Changes";
import { Section, Skeleton } from "./Section";
import { forecastTime } from "./time";

type Rectangle = [x: number, y: number, width: number, height: number];

// Blocks run from left to right and tokens from top to bottom, so each kind of split has its own shape.
// biome-ignore format: one shape per line
const shapes: Record<PlannerSplit["kind"], Rectangle[]> = {
  comfyui: [[1, 1, 42, 26]],
  one_host: [[0, 0, 44, 28]],
  layers: [[0, 0, 21, 28], [23, 0, 21, 28]],
  tokens: [[0, 0, 44, 13], [0, 15, 44, 13]],
  tensor: [[0, 0, 5, 28], [6, 0, 5, 28], [16, 0, 5, 28], [22, 0, 5, 28], [33, 0, 5, 28], [39, 0, 5, 28]],
  replicas: [[13, 0, 31, 19], [0, 9, 31, 19]],
  mixed: [[0, 0, 21, 13], [0, 15, 21, 13], [23, 0, 21, 28]],
};

/** The number of kinds of split that every answer lists. */
const usualSplits = 6;
const maxListedDevices = 8;

function SplitRow({ split, slowest }: { split: PlannerSplit; slowest: number }) {
  return (
    <tr class={split.best ? "best" : split.fits ? undefined : "soft"}>
      <th scope="row" colSpan={split.fits ? 1 : 4}>
        <div class="planner-kind">
          <svg viewBox="0 0 44 28" class={split.kind} aria-hidden="true">
            {shapes[split.kind].map(([x, y, width, height], i) => (
              <rect key={i} x={x} y={y} width={width} height={height} rx="2.5" />
            ))}
          </svg>
          <div>
            <b>{split.title}</b> {split.best && <span class="tag">Best plan</span>}
            <small>
              <Sentence text={split.detail} />
            </small>
          </div>
        </div>
      </th>
      {split.fits && (
        <>
          <td>
            <div class="planner-step">
              <span>
                <i style={{ width: `${(100 * split.step_seconds) / slowest}%` }} />
              </span>
              <b>{forecastTime(split.step_seconds)}</b>
            </div>
          </td>
          <td>{forecastTime(split.image_seconds)}</td>
          <td>{split.queue_image_seconds > 0 ? forecastTime(split.queue_image_seconds) : "–"}</td>
        </>
      )}
    </tr>
  );
}

function Splits({ answer }: { answer: PlannerAnswer }) {
  const slowest = Math.max(...answer.splits.map((split) => split.step_seconds));
  return (
    <table class="planner-splits">
      <thead>
        <tr>
          <th scope="col">Kind of split, sampling only</th>
          <th scope="col">Per step</th>
          <th scope="col">All steps</th>
          <th scope="col">In a queue</th>
        </tr>
      </thead>
      <tbody>
        {answer.splits.map((split) => (
          <SplitRow key={split.kind} split={split} slowest={slowest} />
        ))}
      </tbody>
    </table>
  );
}

export function Figure({ value, unit, children }: { value: string; unit: string; children: ComponentChildren }) {
  return (
    <p class="planner-figure">
      <b>{value}</b> <span>{unit}</span>
      <small>{children}</small>
    </p>
  );
}

/** Shows a whole image and a queue from one ComfyUI, each against ComfyUI alone. */
function ComparedFigures({ comparison, noun }: { comparison: PlannerComparison; noun: string }) {
  const { distorch, comfyui_alone: alone, queue_speedup: gain } = comparison;
  const absence = comparison.comfyui_alone_unknown ? "No forecast for ComfyUI alone" : "ComfyUI alone cannot run it";
  return (
    <>
      <Figure value={forecastTime(distorch.image_seconds)} unit={`per ${noun}`}>
        {alone ? `ComfyUI alone takes ${forecastTime(alone.image_seconds)}` : absence}
      </Figure>
      <Figure value={forecastTime(distorch.queue_image_seconds)} unit="in a queue">
        {alone ? `${gain.toFixed(2)} × the speed of ComfyUI alone` : `For each ${noun}, from one ComfyUI`}
      </Figure>
    </>
  );
}

function Figures({ answer: { forecast, comparison, shortfall, noun } }: { answer: PlannerAnswer }) {
  if (forecast) {
    return (
      <>
        <Figure value={forecastTime(forecast.step_seconds)} unit="per step">
          Likely {forecastTime(forecast.low_seconds)} to {forecastTime(forecast.high_seconds)}
        </Figure>
        {comparison ? (
          <ComparedFigures comparison={comparison} noun={noun} />
        ) : (
          <Figure value={forecastTime(forecast.image_seconds)} unit={`per ${noun}`}>
            Without loading, text encoder and VAE
          </Figure>
        )}
      </>
    );
  }
  return (
    <>
      <Figure value="Does not fit" unit="">
        {shortfall && `The weights need ${gib(shortfall.weight_bytes)}, and each GPU needs working memory`}
      </Figure>
      {shortfall && shortfall.short_bytes > 0 && (
        <Figure value={gib(shortfall.short_bytes)} unit="missing">
          On <Name name={shortfall.machine} />
        </Figure>
      )}
    </>
  );
}

interface ResultProps {
  plan: Part;
  splits: Part;
  onTry: (question: PlannerQuestion) => void;
}

/** Result shows the forecast and each kind of split, or the changes that make the model fit. */
export function Result({ plan, splits, onTry }: ResultProps) {
  const { answer } = plan;
  return (
    <Section
      part={plan}
      class="planner-result"
      aside={
        answer?.fits && splits.old && <span class="warn">The table is outdated{splits.busy && ", updating…"}</span>
      }
      title={answer?.title ?? "Forecast"}
    >
      <div class="planner-figures">{answer ? <Figures answer={answer} /> : <Skeleton rows={1} />}</div>
      {answer && !answer.fits ? (
        answer.options.length > 0 && (
          <>
            <h3>The smallest changes that make it fit</h3>
            <Changes part={plan} onTry={onTry} />
          </>
        )
      ) : (
        <div class={splits.old ? "planner-old" : undefined} aria-busy={splits.busy}>
          {splits.answer ? <Splits answer={splits.answer} /> : <Skeleton rows={usualSplits} />}
          <p class="planner-verdict">
            <Sentence text={splits.error ?? splits.answer?.headline ?? ""} />
            <small>{answer?.forecast?.basis}</small>
          </p>
        </div>
      )}
    </Section>
  );
}

/** Memory shows how the best plan fills each GPU, and the planner's notes on it. */
export function Memory({ plan, forecast }: { plan: Part; forecast: PlannerForecast }) {
  const [all, setAll] = useState(false);
  const largest = Math.max(...forecast.memory.map((device) => device.total_bytes));
  const devices = all ? forecast.memory : forecast.memory.slice(0, maxListedDevices);
  return (
    <Section part={plan} title="GPU memory" aside="Of the best plan">
      <ul class="planner-memory">
        {devices.map(({ machine, device, name, used_bytes, total_bytes, offloaded_bytes }) => (
          <li key={`${machine}/${device}`}>
            <div>
              <Name name={machine} />
              <small>
                <Name name={name === device ? device : `${name}, ${device}`} />
              </small>
            </div>
            <span style={{ width: `${(100 * total_bytes) / largest}%` }}>
              <i style={{ width: `${(100 * used_bytes) / total_bytes}%` }} />
            </span>
            <div class="end">
              {gib(used_bytes)} of {gib(total_bytes)}
              {offloaded_bytes > 0 && <small>{gib(offloaded_bytes)} offloaded</small>}
            </div>
          </li>
        ))}
      </ul>
      {forecast.memory.length > maxListedDevices && (
        <button type="button" class="small" aria-expanded={all} onClick={() => setAll(!all)}>
          {all ? "Show fewer" : `Show all ${forecast.memory.length} GPUs`}
        </button>
      )}
      {forecast.notes.map((note) => (
        <p key={note} class="note">
          <Sentence text={note} />
        </p>
      ))}
    </Section>
  );
}
