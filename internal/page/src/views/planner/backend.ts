// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { PlannerAnswer, PlannerCatalogue, PlannerCluster, PlannerQuestion } from "../../api.gen";

/** Computes one stage of an answer. It rejects with a message for the user, or when signal aborts. */
export type Ask = (question: PlannerQuestion, signal: AbortSignal) => Promise<PlannerAnswer>;

/** Backend separates the Planner from the place that computes: a coordinator, or a worker in this browser. */
export interface Backend {
  catalogue: PlannerCatalogue;
  /** The running cluster, if there is one with machines. */
  cluster?: PlannerCluster;
  ask: Ask;
}
