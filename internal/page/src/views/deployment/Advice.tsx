// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { LiveDeployment } from "../../api.gen";
import { saving, seconds } from "../../format";
import { href } from "../../router";
import { Action, Card, Loading, Name, Sentence } from "../../ui";
import { act } from "./Unload";

interface Props {
  deployment: LiveDeployment;
}

export function FasterPlan({ deployment }: Props) {
  const faster = deployment.faster;
  if (!faster) return null;
  return (
    <Card class="deployment-faster">
      <div>
        <h2>Another plan would take {seconds(faster.step_seconds)} per step</h2>
        <p class="soft">
          <Sentence text={faster.text} />
        </p>
      </div>
      {faster.take && (
        <Action
          scope="operate"
          label="Take this plan"
          title="Take the faster plan?"
          command={faster.take.command}
          run={() => act(deployment, "replan")}
          primary
        >
          <p>
            <Name name={faster.take.consequence} />
          </p>
        </Action>
      )}
    </Card>
  );
}

export function Upgrades({ deployment: { name, role, upgrades, upgrades_note, searching } }: Props) {
  const planner = href(["planner"], role === "diffusion" ? { from: "cluster", deployment: name } : { from: "cluster" });
  return (
    <Card title="What would help most" aside={<a href={planner}>Open the planner</a>}>
      {searching && <Loading label="Trying changes" />}
      <ul class="deployment-pairs">
        {upgrades.map((u) => (
          <li key={u.change}>
            <div>
              <Name name={u.change} />
              <p class="soft">
                <Sentence text={u.cost} />
              </p>
            </div>
            <div class="deployment-figure">
              {seconds(u.step_seconds)}
              <p class="good">{saving(u.saved)} less</p>
            </div>
          </li>
        ))}
      </ul>
      {upgrades_note && <p class="soft deployment-note">{upgrades_note}</p>}
    </Card>
  );
}

export function Losses({ deployment }: Props) {
  if (deployment.if_lost.length === 0) return null;
  return (
    <Card title="If a machine is lost">
      <ul class="deployment-pairs deployment-losses">
        {deployment.if_lost.map((loss) => (
          <li key={loss.machines}>
            <span>
              Without <Name name={loss.machines} />
            </span>
            <span class={loss.continues ? "soft" : "warn"}>
              <Sentence text={loss.text} />
            </span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

export function Reasons({ deployment }: Props) {
  if (deployment.reasons.length === 0) return null;
  return (
    <Card title="Why this plan">
      <ul class="deployment-pairs">
        {deployment.reasons.map((reason) => (
          <li key={reason}>
            <span>
              <Sentence text={reason} />
            </span>
          </li>
        ))}
      </ul>
    </Card>
  );
}
