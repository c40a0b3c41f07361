// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The shared styles come first, so that the rules of a view override them.
import "./ui";

import { render } from "preact";
import { App } from "./shell/App";
import { followAddress } from "./state/signin";
import { startWatching } from "./state/watch";

followAddress();
addEventListener("hashchange", followAddress);
startWatching();
render(<App />, document.body.appendChild(document.createElement("div")));
