// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The shared components. The static hardware guide uses them too, so they import nothing from state/.
import "./tokens.css";
import "./base.css";
import "./components.css";

export { Action, ActionDialog, Permissions } from "./Action";
export { Command } from "./Command";
export { ownerColour } from "./colours";
export { Legend, Stat, Status } from "./figures";
export { Brand, Card, PageHead } from "./layout";
export { Segmented } from "./Segmented";
export { Empty, Failure, Loading, Troubles } from "./states";
export { errorMessage, Name, Sentence, visible } from "./text";
