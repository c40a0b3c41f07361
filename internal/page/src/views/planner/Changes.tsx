// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { PlannerOption, PlannerQuestion } from "../../api.gen";
import { saving } from "../../format";
import { Name, Sentence, visible } from "../../ui";
import type { Part } from "./answers";
import { Section, Skeleton } from "./Section";
import { forecastTime } from "./time";

interface Props {
  part: Part;
  onTry: (question: PlannerQuestion) => void;
}

/** Returns a button's attributes. An old option is inactive, because it would undo the newest edit. */
function tryAttributes({ part, onTry }: Props, option: PlannerOption) {
  return { "aria-disabled": part.old, onClick: () => part.old || onTry(option.question) };
}

/** Changes lists the options of an answer, each with a button that tries it. */
export function Changes(props: Props) {
  return (
    <ul class="planner-changes">
      {props.part.answer?.options.map((option, i) => (
        <li key={i}>
          <div>
            <Name name={option.title} />
            <small>
              <Sentence text={option.detail} />
            </small>
          </div>
          <div class="end">
            {forecastTime(option.step_seconds)}
            {option.saved > 0 ? <small class="good">{saving(option.saved)} less</small> : <small>per step</small>}
          </div>
          <button
            type="button"
            class="small"
            aria-label={`Try: ${visible(option.title)}`}
            {...tryAttributes(props, option)}
          >
            Try
          </button>
        </li>
      ))}
    </ul>
  );
}

export function Upgrades(props: Props) {
  const { answer, error } = props.part;
  return (
    <Section part={props.part} title="What would help most" aside="Time per step">
      {error || answer?.options.length === 0 ? (
        <p class="soft">
          <Sentence text={error ?? answer?.headline ?? ""} />
        </p>
      ) : answer ? (
        <Changes {...props} />
      ) : (
        <Skeleton rows={4} />
      )}
    </Section>
  );
}

export function Networks(props: Props) {
  const { answer, error } = props.part;
  const slowest = Math.max(...(answer?.options ?? []).map((option) => option.step_seconds));
  return (
    <Section part={props.part} title="Which network pays?" aside="Time per step">
      {!answer && !error && <Skeleton rows={4} />}
      <div class="planner-networks">
        {answer?.options.map((option) => (
          <button key={option.value} type="button" aria-pressed={option.current} {...tryAttributes(props, option)}>
            <span>{option.title}</span>
            <span>
              <i style={{ width: `${(100 * option.step_seconds) / slowest}%` }} />
            </span>
            <span>{option.fits ? forecastTime(option.step_seconds) : "No fit"}</span>
          </button>
        ))}
      </div>
      <p class="planner-verdict">
        <Sentence text={error ?? answer?.headline ?? ""} />
      </p>
    </Section>
  );
}
