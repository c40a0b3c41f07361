// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import type { Cordoned, Machine, MachineDevice } from "../../api.gen";
import { percent } from "../../format";
import { replaceQuery } from "../../router";
import { request } from "../../state/api";
import { Action, Name, Troubles, visible } from "../../ui";
import { labelOf } from "../deployment/common";
import { Doctor } from "./Doctor";
import { MemoryTable } from "./Memory";

const NO_JOBS = "It takes no queued prompts from other PCs until you click";
const DIRECT_JOBS = {
  accepted: "Allowed",
  not_allowed: `${NO_JOBS} "Allow ComfyUI jobs" there, or set agent.direct_jobs.clients.`,
  no_comfyui: `${NO_JOBS} "Install ComfyUI" there, or run "distorch comfy guest" there.`,
} as const;

function describeDevice(device: MachineDevice): string {
  const flops = device.flops_per_second ?? 0;
  const speed = flops < 1e12 ? `${Math.round(flops / 1e9)}\u00a0GFLOP/s` : `${Math.round(flops / 1e12)}\u00a0TFLOP/s`;
  const busy = device.utilisation === undefined ? "utilisation unknown" : `${percent(device.utilisation)} busy`;
  return [device.model, flops > 0 && speed, busy].filter(Boolean).join(", ");
}

/** A machine's memory, facts and actions. */
export function MachineDetails({ machine }: { machine: Machine }) {
  const panel = useRef<HTMLDivElement>(null);
  useEffect(() => {
    panel.current?.parentElement?.scrollIntoView({ block: "nearest" });
  }, []);
  const [remaining, setRemaining] = useState<Cordoned["remaining"]>([]);
  const labels = Object.entries(machine.labels ?? {}).map((pair) => pair.join("="));
  const facts: [string, string | undefined][] = [
    ...machine.devices.map((device): [string, string] => [device.name, describeDevice(device)]),
    ...machine.unused_gpus.map((gpu): [string, string] => ["Not used", `${gpu.name}: ${gpu.reason}`]),
    ...machine.quarantines.map((reason): [string, string] => ["Quarantined", reason]),
    [machine.state === "missing" ? "Last address" : "Address", machine.address],
    ["Agent", machine.version && `${machine.version} on ${machine.platform}, engine ${machine.engine}`],
    ["Model files", machine.ram && String(machine.model_files)],
    ["ComfyUI jobs", machine.direct_jobs && DIRECT_JOBS[machine.direct_jobs]],
    ["Labels", labels.join(", ")],
  ];
  return (
    <div class="cluster-details" ref={panel}>
      <div class="cluster-panels">
        {machine.devices.map(
          ({ name, model, memory }) =>
            memory && <MemoryTable key={name} memory={memory} title={`${model} (${name})`} />,
        )}
        {machine.ram && <MemoryTable memory={machine.ram} title="RAM that distorch manages" />}
        <dl>
          {facts.map(
            ([term, text], i) =>
              text && (
                <div key={i}>
                  <dt>
                    <Name name={term} />
                  </dt>
                  <dd>
                    <Name name={text} />
                  </dd>
                </div>
              ),
          )}
        </dl>
      </div>
      <Doctor key={machine.ram ? "registered" : "absent"} machine={machine.name}>
        <Actions machine={machine} onCordoned={(answer) => setRemaining(answer.remaining)} />
      </Doctor>
      {machine.state === "draining" && <DrainBlockers machine={machine} remaining={remaining} />}
    </div>
  );
}

/** Lists the deployments that cannot leave a drained machine, each with the coordinator's reason. */
function DrainBlockers({ machine, remaining }: { machine: Machine; remaining: Cordoned["remaining"] }) {
  const blockers = remaining.filter(({ deployment, reason }) => reason && machine.deployments.includes(deployment));
  return (
    <Troubles
      troubles={blockers.map(({ deployment, reason = "" }) => ({
        level: "warning",
        what: `The drain cannot finish, because ${labelOf(deployment)} stays on ${machine.name}.`,
        fix: reason,
      }))}
    />
  );
}

function Actions({ machine, onCordoned }: { machine: Machine; onCordoned: (answer: Cordoned) => void }) {
  const { name, state } = machine;
  const path = `/v1/machines/${encodeURIComponent(name)}`;
  const action = (label: string, consequence: string) => (
    <Action
      scope="operate"
      label={label}
      title={`${label} ${visible(name)}?`}
      command={`distorch ${label.toLowerCase()} ${name}`}
      run={() => request<Cordoned>("POST", `${path}/${label.toLowerCase()}`).then(onCordoned)}
      small
    >
      <p>{consequence}</p>
    </Action>
  );
  if (state === "measuring") return null;
  if (state === "missing") {
    return (
      <Action
        scope="operate"
        label="Forget"
        title={`Forget ${visible(name)}?`}
        command={`distorch nodes remove ${name}`}
        run={() => request("DELETE", path).then(() => replaceQuery({}))}
        danger
        small
      >
        <p>The cluster refuses this machine from then on. To come back, it must join again with a new token.</p>
      </Action>
    );
  }
  return (
    <>
      {state === "cordoned" || state === "draining"
        ? action("Uncordon", "The machine can get work again.")
        : action("Cordon", "The machine gets no new work. Models that are loaded on it stay.")}
      {(state !== "draining" || machine.deployments.length > 0) &&
        action(
          "Drain",
          "The machine gets no new work, and its models move to other machines. A model that fits nowhere else stays, and this page shows why.",
        )}
      <small>Cordon keeps new work away. Drain also moves loaded models off.</small>
    </>
  );
}
