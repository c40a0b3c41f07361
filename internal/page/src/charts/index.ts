// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import "./charts.css";

export { PerfettoButton } from "./PerfettoButton";
export { StepsChart } from "./StepsChart";
export { StepTimeline } from "./StepTimeline";
