// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { LiveDeployment } from "../../api.gen";
import { objects } from "../../state/live";
import { Status } from "../../ui";

const tones = {
  ready: "good",
  placing: "waiting",
  waiting: "waiting",
  loading: "waiting",
  recovering: "waiting",
  failed: "error",
  infeasible: "error",
  evicted: "idle",
} as const;

export function DeploymentStatus({ deployment }: { deployment: LiveDeployment }) {
  const isRunning = deployment.state === "ready" && objects.activity.value.get(deployment.name)?.running;
  return <Status tone={tones[deployment.state]}>{isRunning ? "Running" : deployment.state_text}</Status>;
}

/** Returns the encoders, VAEs and second model of a deployment. */
export function partsOf(deployment: LiveDeployment): LiveDeployment[] {
  return deployment.parts.flatMap((name) => objects.deployment.value.get(name) ?? []);
}

/** Returns the name by which all views call a deployment. Clients generate names that no user knows. */
export function labelOf(name: string): string {
  return objects.deployment.value.get(name)?.label ?? name;
}

/** Names a deployment's role, unless it is the diffusion model of its workflow. */
export function RoleTag({ deployment: d }: { deployment: LiveDeployment }) {
  return d.part_of || d.role !== "diffusion" ? <span class="tag">{d.role_text}</span> : null;
}
