// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useMemo, useRef, useState } from "preact/hooks";
import type { PlannerCatalogue, PlannerGPU, PlannerMachine } from "../../api.gen";
import { gib } from "../../format";
import { Name, visible } from "../../ui";
import { countRuns, existingMachine, GB, GiB, limits, maxGPUs, maxMachines, maxNameLength } from "./address";
import type { Backend } from "./backend";
import { NumberField, Options, Select, TextField } from "./fields";

const ramSizes = [8, 16, 24, 32, 48, 64, 96, 128, 192, 256, 512, 1024].map((size) => size * GiB);
const defaultRAM = 32 * GiB;
/** With more GPUs than this, machines are folded into one line each. */
const maxUnfoldedGPUs = 8;
/** With more machines than this, the list scrolls and has a filter. */
const maxUnfilteredMachines = 12;

function gpuLabel(gpu: PlannerGPU, catalogue: PlannerCatalogue): string {
  return catalogue.gpus.find(({ id }) => id === gpu.device)?.label ?? (gpu.name || gpu.existing || "");
}

/** A machine that computes on its CPU has size 0, because its RAM counts as the CPU's memory. */
function ramLabel(size: number): string {
  return size > 0 ? `${gib(size)} RAM` : "RAM as it is now";
}

function describe(machine: PlannerMachine, catalogue: PlannerCatalogue): string {
  const runs = countRuns(machine.gpus.map((gpu) => gpuLabel(gpu, catalogue)));
  return runs.map(([label, count]) => (count > 1 ? `${count} × ${label}` : label)).join(", ");
}

/** Returns a GPU like the given one that can be added: a device of the cluster exists only once. */
function similarGPU(gpu: PlannerGPU | undefined, { gpus, examples }: PlannerCatalogue): PlannerGPU {
  if (gpu && !gpu.existing) return gpu;
  const same = gpus.find(({ label }) => gpu?.name?.endsWith(label));
  return { device: same?.id ?? examples[0]?.question.machines?.[0]?.gpus[0]?.device };
}

/** Returns a GPU described by hand, which starts with the figures of the given one. */
function customGPU(gpu: PlannerGPU, catalogue: PlannerCatalogue): PlannerGPU {
  const { device } = similarGPU(gpu, catalogue);
  const { memory_bytes, tflops, bandwidth_bytes_per_second } = catalogue.gpus.find(({ id }) => id === device) ?? {};
  return { name: "My GPU", memory_bytes, tflops, bandwidth_bytes_per_second };
}

function CustomGPU({ gpu, onChange }: { gpu: PlannerGPU; onChange: (gpu: PlannerGPU) => void }) {
  return (
    <div class="planner-custom">
      <TextField
        label="GPU name"
        value={gpu.name ?? ""}
        check={(text) =>
          text.trim() && text.length <= maxNameLength ? undefined : `Enter 1 to ${maxNameLength} characters.`
        }
        onCommit={(name) => onChange({ ...gpu, name })}
      />
      <NumberField
        label="Memory, GiB"
        value={(gpu.memory_bytes ?? 0) / GiB}
        range={limits.memory}
        onCommit={(size) => onChange({ ...gpu, memory_bytes: Math.round(size * GiB) })}
      />
      <NumberField
        label="TFLOP/s"
        value={gpu.tflops}
        range={limits.tflops}
        onCommit={(tflops) => onChange({ ...gpu, tflops })}
      />
      <NumberField
        label="Memory GB/s"
        value={(gpu.bandwidth_bytes_per_second ?? 0) / GB}
        range={limits.bandwidth}
        onCommit={(rate) => onChange({ ...gpu, bandwidth_bytes_per_second: rate * GB })}
      />
      <small>Use the maker's dense bf16 or f16 rate with f32 accumulation, not the rate with sparsity.</small>
    </div>
  );
}

function useCatalogueOptions({ gpus }: PlannerCatalogue) {
  return useMemo(
    () =>
      [...new Set(gpus.map(({ group }) => group))].map((group) => (
        <optgroup key={group} label={group}>
          <Options
            choices={gpus
              .filter((gpu) => gpu.group === group)
              .map(({ id, label, memory_bytes }) => ({
                id,
                label: memory_bytes ? `${label} · ${gib(memory_bytes)}` : label,
              }))}
          />
        </optgroup>
      )),
    [gpus],
  );
}

interface GPUSelectProps {
  label: string;
  gpu: PlannerGPU;
  /** The machine's real devices that this place may take. */
  own: PlannerGPU[];
  catalogue: PlannerCatalogue;
  onChange: (gpu: PlannerGPU) => void;
}

function GPUSelect({ label, gpu, own, catalogue, onChange }: GPUSelectProps) {
  const choose = (id: string) =>
    onChange(
      id === "other" ? customGPU(gpu, catalogue) : (own.find(({ existing }) => existing === id) ?? { device: id }),
    );
  const ownChoices = own.map(({ existing = "", name, memory_bytes = 0 }) => ({
    id: existing,
    label: `${visible(name || existing)} · ${gib(memory_bytes)}`,
  }));
  return (
    <Select bare label={label} value={gpu.existing || gpu.device || "other"} onChange={choose}>
      {own.length > 0 && (
        <optgroup label="In this machine">
          <Options choices={ownChoices} />
        </optgroup>
      )}
      <option value="other">Another GPU…</option>
      {useCatalogueOptions(catalogue)}
    </Select>
  );
}

interface MachineProps {
  machine: PlannerMachine;
  backend: Backend;
  onChange: (machine: PlannerMachine) => void;
}

function MachineFields({ machine, backend, onChange }: MachineProps) {
  const { catalogue } = backend;
  const { gpus, ram_bytes: ram = machine.existing ? 0 : defaultRAM } = machine;
  const name = visible(machine.name);
  const original = machine.existing ? existingMachine(backend, machine.name) : undefined;
  const sizes = [...new Set([...ramSizes, ram, original?.ram_bytes ?? ram])].sort((a, b) => a - b);
  const addButton = useRef<HTMLButtonElement>(null);
  const remove = (index: number) => {
    onChange({ ...machine, gpus: gpus.toSpliced(index, 1) });
    addButton.current?.focus();
  };
  const rows = gpus.map((gpu, i) => {
    const change = (changed: PlannerGPU) => onChange({ ...machine, gpus: gpus.with(i, changed) });
    const own = original?.gpus.filter(({ existing }) =>
      gpus.every((other, j) => j === i || other.existing !== existing),
    );
    return (
      <div key={i} class="planner-gpu">
        <GPUSelect
          label={`GPU ${i + 1} of ${name}`}
          gpu={gpu}
          own={own ?? []}
          catalogue={catalogue}
          onChange={change}
        />
        {gpus.length > 1 && <RemoveButton label={`Remove GPU ${i + 1} of ${name}`} onClick={() => remove(i)} />}
        {!gpu.device && !gpu.existing && <CustomGPU gpu={gpu} onChange={change} />}
      </div>
    );
  });
  return (
    <div class="planner-parts">
      {rows}
      <Select
        bare
        label={`RAM of ${name}`}
        value={String(ram)}
        onChange={(size) => onChange({ ...machine, ram_bytes: Number(size) })}
      >
        <Options choices={sizes.map((size) => ({ id: String(size), label: ramLabel(size) }))} />
      </Select>
      <button
        ref={addButton}
        type="button"
        class="planner-add"
        aria-label={`Add a GPU to ${name}`}
        disabled={gpus.length >= maxGPUs}
        onClick={() => onChange({ ...machine, gpus: [...gpus, similarGPU(gpus.at(-1), catalogue)] })}
      >
        + Add a GPU
      </button>
    </div>
  );
}

function RemoveButton({ label, onClick }: { label: string; onClick: () => void }) {
  return (
    <button type="button" class="quiet planner-remove" aria-label={label} title={label} onClick={onClick}>
      ×
    </button>
  );
}

function newMachine(machines: PlannerMachine[], backend: Backend): PlannerMachine {
  let number = machines.length + 1;
  const isTaken = (name: string) => machines.some((machine) => machine.name === name) || existingMachine(backend, name);
  while (isTaken(`pc-${number}`)) number++;
  const last = machines.at(-1);
  return {
    name: `pc-${number}`,
    gpus: [similarGPU(last?.gpus[0], backend.catalogue)],
    ram_bytes: (!last?.existing && last?.ram_bytes) || defaultRAM,
  };
}

interface MachinesProps {
  machines: PlannerMachine[];
  backend: Backend;
  onChange: (machines: PlannerMachine[]) => void;
}

/** Machines edits the list of machines. A long list is folded, because each GPU's menu has over 100 entries. */
export function Machines({ machines, backend, onChange }: MachinesProps) {
  const [filter, setFilter] = useState("");
  const [open, setOpen] = useState<string>();
  const addButton = useRef<HTMLButtonElement>(null);
  const folded = machines.length > 1 && machines.reduce((sum, { gpus }) => sum + gpus.length, 0) > maxUnfoldedGPUs;
  const long = machines.length > maxUnfilteredMachines;

  const add = () => {
    const machine = newMachine(machines, backend);
    setOpen(machine.name);
    setFilter(long ? machine.name : "");
    onChange([...machines, machine]);
  };
  const rows = machines.flatMap((machine, i) => {
    const { name } = machine;
    const summary = describe(machine, backend.catalogue);
    if (long && !`${name} ${summary}`.toLowerCase().includes(filter.trim().toLowerCase())) return [];
    const change = (changed: PlannerMachine) => {
      setOpen(name);
      onChange(machines.with(i, changed));
    };
    const remove = () => {
      onChange(machines.toSpliced(i, 1));
      addButton.current?.focus();
    };
    return (
      <li key={name} class="planner-machine">
        {folded ? (
          <button
            type="button"
            class="planner-fold"
            aria-expanded={open === name}
            onClick={() => setOpen(open === name ? undefined : name)}
          >
            <Name name={name} />{" "}
            <small>
              <Name name={summary} />
            </small>
          </button>
        ) : (
          <Name name={name} />
        )}
        {machines.length > 1 && <RemoveButton label={`Remove ${visible(name)}`} onClick={remove} />}
        {(!folded || open === name) && <MachineFields machine={machine} backend={backend} onChange={change} />}
      </li>
    );
  });
  return (
    <fieldset>
      <legend>{folded ? `${machines.length} machines` : "Machines"}</legend>
      {long && (
        <label class="field">
          Filter by name or GPU
          <input type="search" value={filter} onInput={(event) => setFilter(event.currentTarget.value)} />
        </label>
      )}
      {rows.length > 0 ? (
        <ul class={`planner-machines ${long ? "long" : ""}`}>{rows}</ul>
      ) : (
        <p class="soft">No machine matches.</p>
      )}
      <button ref={addButton} type="button" class="planner-add" disabled={machines.length >= maxMachines} onClick={add}>
        + Add a machine
      </button>
    </fieldset>
  );
}
