// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { LiveDeployment } from "../../api.gen";
import { seconds } from "../../format";
import { href } from "../../router";
import { objects } from "../../state/live";
import { Card, Empty, Name, ownerColour, PageHead, Troubles } from "../../ui";
import { DeploymentStatus, partsOf, RoleTag } from "./common";
import { UnloadButton } from "./Unload";

/** All deployments, with each encoder and VAE below its model. */
export function List() {
  const all = [...objects.deployment.value.values()].sort((a, b) => a.title.localeCompare(b.title));
  const overview = objects.deployments.value.get("deployments");
  const models = all.filter((d) => !d.part_of);
  const isUnused = (d: LiveDeployment) => [d, ...partsOf(d)].every((each) => each.state === "evicted");
  const unloaded = models.filter(isUnused);
  return (
    <div class="stack">
      <PageHead title="Deployments" answer={overview?.headline ?? ""} />
      <Troubles troubles={overview?.troubles ?? []} />
      {all.length === 0 && (
        <Empty title="Run a workflow to load a model" command="distorch deploy NAME --model MODEL">
          A model appears here as soon as ComfyUI asks for it, through <i>Use my other GPUs</i> or a distorch loader. To
          keep a model loaded, deploy it.
        </Empty>
      )}
      {models
        .filter((d) => !isUnused(d))
        .map((d) => (
          <Card key={d.name}>
            <Entries deployments={[d, ...partsOf(d)]} />
          </Card>
        ))}
      {unloaded.length > 0 && (
        <Card title="Not on a GPU" aside="They load again on their next use">
          <Entries deployments={unloaded.flatMap((d) => [d, ...partsOf(d)])} />
        </Card>
      )}
    </div>
  );
}

export function Entries({ deployments }: { deployments: LiveDeployment[] }) {
  return (
    <ul class="deployment-entries">
      {deployments.map((d) => (
        <Entry key={d.name} deployment={d} />
      ))}
    </ul>
  );
}

function Entry({ deployment: d }: { deployment: LiveDeployment }) {
  const activity = objects.activity.value.get(d.name);
  const isModel = d.role === "diffusion";
  const measured = activity?.step_seconds;
  const time = measured || d.forecast?.step_seconds;
  return (
    <li class={d.part_of ? "deployment-part" : undefined} style={{ "--owner": ownerColour(d.name) }}>
      <div class="deployment-what">
        <a href={href(["deployments", d.name])}>
          <Name name={d.title} />
        </a>
        <RoleTag deployment={d} />
        <p class="soft">
          <Name name={d.state === "ready" ? `${d.description} · on ${d.machines_text}` : d.headline} />
        </p>
        {activity?.label && (
          <p class="soft">
            {activity.running ? "Now: " : "Last run: "}
            <Name name={activity.label} />
          </p>
        )}
      </div>
      <div>
        <DeploymentStatus deployment={d} />
        {activity?.running && <p class="soft">{activity.progress}</p>}
      </div>
      <div>
        {time ? (
          <>
            <b>{seconds(time)}</b> {isModel ? "per step" : "per call"}
            <p class="soft">{measured ? "Measured" : "Forecast"}</p>
          </>
        ) : null}
      </div>
      <UnloadButton deployment={d} />
    </li>
  );
}
