// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentType } from "preact";
import type { ViewProps } from "../router";
import AddMachine from "./add";
import ClusterView from "./cluster";
import Deployments from "./deployment";
import History from "./history";
import Planner from "./planner";
import Quality from "./quality";
import Queue from "./queue";
import Streams from "./streams";

/** The views by the first segment of their address. The Cluster view has the empty segment. */
export const routes = new Map<string, ComponentType<ViewProps>>([
  ["", ClusterView],
  ["add", AddMachine],
  ["planner", Planner],
  ["deployments", Deployments],
  ["queue", Queue],
  ["streams", Streams],
  ["history", History],
  ["quality", Quality],
]);
