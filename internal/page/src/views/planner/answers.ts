// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useState } from "preact/hooks";
import type { PlannerAnswer, PlannerQuestion, PlannerStage } from "../../api.gen";
import { errorMessage } from "../../ui";
import type { Ask } from "./backend";

const stages: PlannerStage[] = ["plan", "splits", "networks", "upgrades"];

/** Part is the newest result of one stage. */
export interface Part {
  answer?: PlannerAnswer;
  /** Whether answer belongs to an earlier question. */
  old: boolean;
  /** Whether the stage is being computed or waits for its turn. */
  busy: boolean;
  error?: string;
}

type Results = Partial<Record<PlannerStage, { key: string; answer: PlannerAnswer }>>;

/** End records that no further stage of the question with this key will arrive. */
interface End {
  key: string;
  errors: Partial<Record<PlannerStage, string>>;
}

/**
 * Asks the stages of a question one after the other, and cancels them when key changes. Earlier
 * results stay until they are replaced, so that the layout does not move.
 */
export function useAnswers(ask: Ask, question: PlannerQuestion, key: string): Record<PlannerStage, Part> {
  const [results, setResults] = useState<Results>({});
  const [end, setEnd] = useState<End>();

  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    setEnd(undefined);
    (async () => {
      const errors: End["errors"] = {};
      for (const stage of stages) {
        try {
          const answer = await ask({ ...question, stage }, signal);
          if (signal.aborted) return;
          setResults((earlier) => ({ ...earlier, [stage]: { key, answer } }));
          if (stage === "plan" && (!answer.fits || answer.stream)) break;
        } catch (error) {
          if (signal.aborted) return;
          errors[stage] = errorMessage(error);
          if (stage === "plan") break;
        }
      }
      setEnd({ key, errors });
    })();
    return () => controller.abort();
  }, [key]);

  const errors = end?.key === key ? end.errors : undefined;
  const part = (stage: PlannerStage): Part => {
    const result = results[stage];
    const current = result?.key === key;
    return { answer: result?.answer, old: !!result && !current, busy: !current && !errors, error: errors?.[stage] };
  };
  return { plan: part("plan"), splits: part("splits"), networks: part("networks"), upgrades: part("upgrades") };
}
