// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { LiveDeployment } from "../../api.gen";
import { request } from "../../state/api";
import { Action, visible } from "../../ui";

/** Sends one of a deployment's actions. */
export function act(deployment: LiveDeployment, action: "unload" | "replan") {
  return request<unknown>("POST", `/v1/deployments/${encodeURIComponent(deployment.name)}/${action}`);
}

/** A button that removes a deployment after a confirmation. onDone runs when it is gone. */
export function UnloadButton({
  deployment,
  small = true,
  onDone,
}: {
  deployment: LiveDeployment;
  small?: boolean;
  onDone?: () => void;
}) {
  const title = visible(deployment.label);
  const label = deployment.state_text === "Unloaded" ? "Remove" : "Unload";
  return (
    <Action
      scope="operate"
      label={label}
      ariaLabel={`${label} ${title}`}
      title={`${label} ${title}?`}
      command={deployment.unload.command}
      run={() => act(deployment, "unload").then(onDone)}
      danger
      small={small}
    >
      <p>{deployment.unload.consequence}</p>
    </Action>
  );
}
