// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { href } from "../../router";
import { isLoaded, objects } from "../../state/live";
import { Card, Loading, Name, ownerColour } from "../../ui";
import { RoleTag } from "../deployment/common";
import { UnloadButton } from "../deployment/Unload";

/** Lists the deployments, each with its Unload button. */
export function Models() {
  const all = [...objects.deployment.value.values()].sort((a, b) => a.label.localeCompare(b.label));
  const hasChild = [...objects.machine.value.values()].some(({ devices }) => devices.some((device) => device.child));
  const isEmpty = isLoaded("deployment") && all.length === 0;
  return (
    <Card title="Models">
      {!isLoaded("deployment") && <Loading />}
      {isEmpty && hasChild && <p class="soft">ComfyUI jobs load their own models, which are not listed here.</p>}
      {isEmpty && !hasChild && (
        <p class="soft">
          No model is loaded. Queue a workflow in ComfyUI with <i>Use my other GPUs</i> or a distorch loader, or run{" "}
          <code>distorch deploy</code>.
        </p>
      )}
      <ul class="list cluster-models">
        {all.map((deployment) => (
          <li key={deployment.name}>
            <i style={{ background: ownerColour(deployment.name) }} />
            <div>
              <a href={href(["deployments", deployment.name])}>
                <Name name={deployment.title} />
              </a>{" "}
              <RoleTag deployment={deployment} />
              <small>
                <Name name={[deployment.state_text, deployment.machines_text].filter(Boolean).join(" · ")} />
              </small>
            </div>
            <UnloadButton deployment={deployment} />
          </li>
        ))}
      </ul>
    </Card>
  );
}
