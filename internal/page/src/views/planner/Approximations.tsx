// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { Sentence } from "../../ui";
import type { Part } from "./answers";
import { Section } from "./Section";
import { forecastTime } from "./time";

/** Approximations lists the methods that beat the exact plan by changing the output. It is empty if none does. */
export function Approximations({ part }: { part: Part }) {
  const methods = part.answer?.comparison?.approximations;
  if (!methods) return null;
  return (
    <Section part={part} title="Faster than the exact plan" aside={`Time per ${part.answer?.noun}`}>
      <ul class="planner-changes planner-approximations">
        {methods.map(({ method, title, enable, compare, image_seconds, speedup }) => (
          <li key={method}>
            <div>
              <b>{title}</b> <span class="tag">Changes the output</span>
              <small>
                <Sentence text={enable} />
              </small>
              <small>
                <Sentence text={compare} />
              </small>
            </div>
            <div class="end">
              {forecastTime(image_seconds)}
              {speedup > 0 && <small class="good">{speedup.toFixed(2)} × the speed of ComfyUI alone</small>}
            </div>
          </li>
        ))}
      </ul>
    </Section>
  );
}
