// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useComputed } from "@preact/signals";
import type { Machine, MachineDevice, Memory } from "../../api.gen";
import { ago, clock, gib, percent, rate } from "../../format";
import { replaceQuery } from "../../router";
import { now, objects } from "../../state/live";
import { Name, Sentence, Status } from "../../ui";
import { labelOf } from "../deployment/common";
import { MachineDetails } from "./MachineDetails";
import { MemoryBar, ownerLabel } from "./Memory";

const STATES = {
  ready: { tone: "good", label: "Ready", class: "" },
  cordoned: { tone: "idle", label: "Cordoned", class: "warn" },
  draining: { tone: "idle", label: "Drained", class: "warn" },
  unresponsive: { tone: "error", label: "Does not answer", class: "bad" },
  measuring: { tone: "waiting", label: "Measuring", class: "" },
  missing: { tone: "waiting", label: "Missing", class: "warn" },
  unreachable: { tone: "error", label: "Unreachable", class: "bad" },
  paused: { tone: "idle", label: "Paused", class: "" },
  gpu_unused: { tone: "waiting", label: "GPU unused", class: "warn" },
  other_protocol: { tone: "error", label: "Other version", class: "bad" },
} as const;

/** Returns the state to show. A machine is ready only if it can help. */
export function shownState({ state, condition }: Machine): keyof typeof STATES {
  return state === "ready" ? (condition ?? state) : state;
}

export interface RowProps {
  machine: Machine;
  /** The memory of the cluster's largest GPU, in bytes. */
  largest: number;
  isCompact: boolean;
  isOpen: boolean;
}

/** One machine, with its details if they are open. */
export function MachineRow({ machine, largest, isCompact, isOpen }: RowProps) {
  const gpus = machine.devices.filter((device) => device.memory);
  const link = machine.nic_bytes_per_second ? ` · ${rate(machine.nic_bytes_per_second)}` : "";
  return (
    <li class={isOpen ? "cluster-machine cluster-open" : "cluster-machine"}>
      <div class="cluster-row">
        <button
          type="button"
          class="cluster-name"
          aria-expanded={isOpen}
          onClick={() => replaceQuery(isOpen ? {} : { machine: machine.name })}
        >
          <Status tone={STATES[shownState(machine)].tone}>
            <Name name={machine.name} />
          </Status>
          {!isCompact && (
            <small>
              <Name name={machine.hardware ? machine.hardware + link : (machine.address ?? "")} />
            </small>
          )}
        </button>
        <div class="cluster-memory">
          {gpus.map((gpu) => (
            <Usage
              key={gpu.name}
              memory={gpu.memory}
              device={gpus.length > 1 ? gpu : undefined}
              largest={largest}
              isCompact={isCompact}
            />
          ))}
          {gpus.length === 0 && <Usage memory={machine.ram} largest={0} isCompact={isCompact} isRAM />}
          {!machine.ram && <div class={isCompact ? "bar thin cluster-absent" : "bar cluster-absent"} />}
        </div>
        {!isCompact && (
          <div class="cluster-ram">
            {gpus.length > 0 && machine.ram && (
              <>
                <MemoryBar memory={machine.ram} thin />
                <small>{gib(machine.ram.free_bytes)} free</small>
              </>
            )}
          </div>
        )}
        <div class="cluster-now">{isCompact ? <Brief machine={machine} /> : <Now machine={machine} />}</div>
      </div>
      {(isOpen || !isCompact) && <Notes machine={machine} isOpen={isOpen} />}
      {isOpen && <MachineDetails machine={machine} />}
    </li>
  );
}

/** Shows a machine's problems. A closed row has only the notes, because the top of the page lists the others. */
function Notes({ machine, isOpen }: { machine: Machine; isOpen: boolean }) {
  const shown = (machine.problems ?? []).filter((problem) => isOpen || problem.severity === "note");
  return (
    <>
      {shown.map(({ text, fix }, i) => (
        <p key={i} class="cluster-problem">
          <Sentence text={text} />{" "}
          <span class="soft">
            <Sentence text={fix ?? ""} />
          </span>
        </p>
      ))}
    </>
  );
}

interface UsageProps {
  memory: Memory | undefined;
  /** The GPU, if the machine has several. */
  device?: MachineDevice | undefined;
  largest: number;
  isCompact: boolean;
  isRAM?: boolean;
}

function Usage({ memory, device, largest, isCompact, isRAM }: UsageProps) {
  if (!memory) return null;
  if (isCompact) return <MemoryBar memory={memory} thin />;
  const foreign = memory.owners.flatMap((owner) =>
    owner.kind === "lent" || owner.kind === "others" ? ` · ${ownerLabel(owner)}: ${gib(owner.bytes)}` : [],
  );
  return (
    <div>
      <MemoryBar memory={memory} largest={largest} />
      <small>
        {device && <Name name={`${device.name} · `} />}
        {memory.free_bytes > 0 ? gib(memory.free_bytes) : "None"} free of {gib(memory.total_bytes)}
        {isRAM && " of RAM"}
        {memory.allocatable_bytes !== undefined && ` · ${gib(memory.allocatable_bytes)} allocatable`}
        {foreign}
      </small>
    </div>
  );
}

/** Formats the utilisation of the devices that have stages, as one value or a range. It is "" if unknown. */
function utilisationOf(machine: Machine): string {
  const values = machine.devices.flatMap((device) => (device.deployments.length > 0 ? (device.utilisation ?? []) : []));
  if (values.length === 0) return "";
  const [low, high] = [Math.min(...values), Math.max(...values)];
  return low === high ? percent(high) : `${Math.round(100 * low)}–${percent(high)}`;
}

function stateLabel(machine: Machine): string {
  const state = shownState(machine);
  return state === "draining" && machine.deployments.length > 0 ? "Draining" : STATES[state].label;
}

/** Returns the devices whose child process has a job. */
function listJobDevices(machine: Machine): MachineDevice[] {
  return machine.devices.filter((device) => device.child?.working);
}

function Brief({ machine }: { machine: Machine }) {
  const state = shownState(machine);
  if (state !== "ready") return <span class={STATES[state].class}>{stateLabel(machine)}</span>;
  if (listJobDevices(machine).length > 0) return <span class="soft">ComfyUI job</span>;
  const computes = machine.devices.some((device) => device.deployments.length > 0);
  return <span class="soft">{computes ? `${utilisationOf(machine) || "Unknown"} busy` : "Idle"}</span>;
}

function Age({ since }: { since: string }) {
  return <>{useComputed(() => ago(since, now.value))}</>;
}

function Now({ machine }: { machine: Machine }) {
  const { since, deployments } = machine;
  const state = shownState(machine);
  const computes = machine.devices.some((device) => device.deployments.length > 0);
  const jobDevices = listJobDevices(machine);
  if (state === "ready" && jobDevices.length > 0) return <Jobs devices={jobDevices} />;
  if (state === "ready") {
    const utilisation = utilisationOf(machine);
    const idleText = machine.devices.some((device) => device.child) ? "Waits for ComfyUI jobs" : "No model is loaded";
    return (
      <>
        {deployments.length > 0 ? <Work deployments={deployments} /> : "Idle"}
        <small>
          {computes && !utilisation && "Utilisation unknown"}
          {utilisation && (
            <>
              Computes {utilisation}
              <span class="cluster-wide"> of the time</span>
            </>
          )}
          {!computes && (deployments.length > 0 ? "Donates RAM" : idleText)}
        </small>
      </>
    );
  }
  return (
    <>
      <span class={STATES[state].class}>
        {stateLabel(machine)}
        {since && ` since ${clock(since)}`}
      </span>
      <small>
        {since && <Age key={since} since={since} />}
        {(state === "cordoned" || state === "draining" || state === "paused") && "Gets no new work"}
      </small>
    </>
  );
}

/** Names the GPUs and the clients of a machine's jobs. */
function Jobs({ devices }: { devices: MachineDevice[] }) {
  return (
    <>
      {devices.length > 1 ? `${devices.length} ComfyUI jobs` : "ComfyUI job"}
      <small>
        <Name name={devices.map(({ name, child }) => `${name} for ${child?.client}`).join(", ")} />
      </small>
    </>
  );
}

/** Names the deployment that is running with its step, or else the loaded ones. */
function Work({ deployments }: { deployments: string[] }) {
  const run = deployments.map((name) => objects.activity.value.get(name)).find((activity) => activity?.running);
  if (!run) return <Name name={`Holds ${deployments.map(labelOf).join(", ")}`} />;
  const step = run.steps ? `${Math.min(run.step + 1, run.steps)} of ${run.steps}` : run.step + 1;
  return <Name name={`${labelOf(run.deployment)}, step ${step}`} />;
}
