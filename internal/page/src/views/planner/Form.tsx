// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import type { PlannerCheckpoint, PlannerMachine, PlannerQuestion } from "../../api.gen";
import { errorMessage, Name, Segmented, Sentence, visible } from "../../ui";
import { limits, requestSizes, type State } from "./address";
import type { Backend } from "./backend";
import { readCheckpoint, watchDrops } from "./checkpoint";
import { NumberField, Options, Select } from "./fields";
import { Machines } from "./Machines";

interface Props {
  state: State;
  /** The question of the newest answer, which has the defaults filled in. */
  resolved: PlannerQuestion;
  backend: Backend;
  /** The names of the checkpoints whose headers were read. */
  files: string[];
  onChange: (state: State) => void;
  onCheckpoint: (checkpoint: PlannerCheckpoint) => void;
}

const sizeLabels = {
  width: "Width",
  height: "Height",
  frames: "Frames",
  steps: "Steps",
  sink: "Sink",
  window: "Window",
};
const cacheSizes = ["sink", "window"] as const;

function findModel({ catalogue, cluster }: Backend, id?: string) {
  return [...catalogue.models, ...(cluster?.models ?? [])].find((model) => model.id === id);
}

/**
 * Returns the question for another model, or for a checkpoint if choice is empty. It keeps the inputs that apply to
 * that model. An input that was never set takes the model's default.
 */
export function withModel(
  question: PlannerQuestion,
  backend: Backend,
  choice: Pick<PlannerQuestion, "model" | "cluster_model">,
): PlannerQuestion {
  const { live, machines, comfyui, network, precision, width, height, frames, steps, guidance, sink, window } =
    question;
  const model = findModel(backend, choice.model ?? choice.cluster_model);
  const stream = model?.causal;
  const kept = { live, machines, comfyui, network, precision, width, height, stream, ...choice };
  // Frames, steps and guidance have another meaning in a stream.
  if (Boolean(stream) !== Boolean(question.stream)) return kept;
  return { ...kept, frames: model?.video ? frames : undefined, steps, guidance, sink, window };
}

function StartSelect({ backend: { catalogue, cluster }, onChange }: Pick<Props, "backend" | "onChange">) {
  const starts = [...(cluster ? [{ id: "cluster", label: "This cluster", ...cluster }] : []), ...catalogue.examples];
  const choose = (id: string) => onChange({ question: starts.find((start) => start.id === id)?.question ?? {} });
  return (
    <Select bare label="Start from" value="" onChange={choose}>
      <option value="" disabled>
        {cluster ? "Start from…" : "Start from an example…"}
      </option>
      <Options choices={starts} />
    </Select>
  );
}

function CheckpointPicker({ backend, onCheckpoint }: Pick<Props, "backend" | "onCheckpoint">) {
  const [dragging, setDragging] = useState(false);
  const [attempt, setAttempt] = useState<{ name: string; error?: string }>();
  const input = useRef<HTMLInputElement>(null);
  const reading = useRef<AbortController>(undefined);
  // A read outlives renders, and must report to the newest question.
  const latest = useRef({ backend, onCheckpoint });
  latest.current = { backend, onCheckpoint };

  const { current: open } = useRef(async (file: File, isFolder = false) => {
    reading.current?.abort();
    reading.current = new AbortController();
    const { signal } = reading.current;
    setAttempt({ name: file.name });
    try {
      if (isFolder) throw new Error("It is a folder. Drop the .safetensors or .gguf file that is in it.");
      const checkpoint = await readCheckpoint(file, latest.current.backend, signal);
      signal.throwIfAborted();
      latest.current.onCheckpoint(checkpoint);
      setAttempt(undefined);
    } catch (error) {
      if (signal.aborted) return;
      setAttempt({ name: file.name, error: errorMessage(error) });
      input.current?.parentElement?.scrollIntoView({ block: "center" });
    }
  });
  useEffect(() => {
    const stop = watchDrops(setDragging, open);
    return () => {
      stop();
      reading.current?.abort();
    };
  }, [open]);

  const choose = ({ currentTarget: field }: { currentTarget: HTMLInputElement }) => {
    if (field.files?.[0]) open(field.files[0]);
    field.value = "";
  };
  const busy = attempt !== undefined && attempt.error === undefined;
  return (
    <div class="planner-picker">
      <input ref={input} type="file" hidden onChange={choose} />
      <button
        type="button"
        class={`planner-add planner-drop ${dragging ? "active" : ""}`}
        aria-busy={busy}
        onClick={() => input.current?.click()}
      >
        {busy ? "Reading the header…" : "Choose or drop a checkpoint"}
        <small>Only the header of the file is read.</small>
      </button>
      {attempt?.error && (
        <div class="alert alert-error" role="alert">
          <p>
            <b>
              Cannot plan for <Name name={attempt.name} />.
            </b>{" "}
            <Sentence text={attempt.error} />
          </p>
        </div>
      )}
    </div>
  );
}

function ModelFields({ state, resolved, backend, files, onChange, onCheckpoint }: Props) {
  const { question, file } = state;
  const { models, formats, precisions } = backend.catalogue;
  const groups = [
    { label: "Your files", kind: "file", choices: files.map((name) => ({ id: name, label: name })) },
    { label: "In this cluster", kind: "cluster_model", choices: backend.cluster?.models ?? [] },
    { label: "Images", kind: "model", choices: models.filter(({ video }) => !video) },
    { label: "Video", kind: "model", choices: models.filter(({ video }) => video) },
  ].filter(({ choices }) => choices.length > 0);
  const own = file ? `file:${file}` : question.cluster_model ? `cluster_model:${question.cluster_model}` : undefined;
  const chooseModel = (value: string) => {
    const [, kind = "", id] = /^(\w+):(.*)$/s.exec(value) ?? [];
    const changed = withModel(question, backend, kind === "file" ? {} : { [kind]: id });
    const format = kind === "model" && !own ? question.format : undefined;
    onChange({ question: { ...changed, format }, file: kind === "file" ? id : undefined });
  };
  const change = (changed: PlannerQuestion) => onChange({ ...state, question: { ...question, ...changed } });
  const precision = question.precision ?? resolved.precision ?? "";
  return (
    <fieldset>
      <legend>Model</legend>
      <Select bare label="Model" value={own ?? `model:${question.model ?? resolved.model}`} onChange={chooseModel}>
        {groups.map(({ label, kind, choices }) => (
          <optgroup key={label} label={label}>
            <Options
              choices={choices.map((choice) => ({ id: `${kind}:${choice.id}`, label: visible(choice.label) }))}
            />
          </optgroup>
        ))}
      </Select>
      <CheckpointPicker backend={backend} onCheckpoint={onCheckpoint} />
      <div class="planner-fields">
        <Select
          label="Weights"
          value={question.format ?? (own ? "" : (resolved.format ?? ""))}
          onChange={(format) => change({ format })}
        >
          {own && <option value="">As in the file</option>}
          <Options choices={formats} />
        </Select>
        {!question.stream && (
          <Select label="Precision" value={precision} onChange={(id) => change({ precision: id })}>
            <Options choices={precisions} />
          </Select>
        )}
      </div>
      {!question.stream && <small>{precisions.find(({ id }) => id === precision)?.detail}</small>}
    </fieldset>
  );
}

function RequestFields({ state, resolved, backend, onChange }: Props) {
  const { question } = state;
  const change = (changed: PlannerQuestion) => onChange({ ...state, question: { ...question, ...changed } });
  const model = findModel(backend, question.cluster_model ?? question.model);
  const usual = { ...resolved, ...(question.stream ? undefined : model) };
  const isVideo = Boolean(question.stream || question.frames || usual.frames);
  const sizes = requestSizes.filter((key) => key !== "frames" || isVideo);
  const labels = question.stream ? { ...sizeLabels, frames: "Frames per chunk" } : sizeLabels;
  // Frames, steps and guidance have other defaults in a stream.
  const chooseOutput = (output: string) =>
    change({ stream: output === "stream", frames: undefined, steps: undefined, guidance: undefined });
  return (
    <fieldset>
      <legend>What to generate</legend>
      {isVideo && (
        <Segmented
          label="Output"
          value={question.stream ? "stream" : "video"}
          options={[
            { value: "video", label: "A whole video" },
            { value: "stream", label: "A stream" },
          ]}
          onChange={chooseOutput}
        />
      )}
      <div class="planner-fields">
        {[...sizes, ...(question.stream ? cacheSizes : [])].map((key) => (
          <NumberField
            key={key}
            whole
            label={labels[key]}
            value={question[key] ?? usual[key]}
            range={limits[key]}
            onCommit={(size) => change({ [key]: size })}
          />
        ))}
      </div>
      {question.text_tokens !== undefined && (
        <NumberField
          whole
          label="Tokens of the prompt"
          value={question.text_tokens}
          range={limits.text_tokens}
          onCommit={(text_tokens) => change({ text_tokens })}
        />
      )}
      {question.stream ? (
        <small>
          A stream needs causal weights. Its cache keeps the first (sink) and latest (window) latent frames.
        </small>
      ) : (
        <Segmented
          label="Guidance"
          value={(question.guidance ?? usual.guidance) ? "yes" : "no"}
          options={[
            { value: "no", label: "CFG 1" },
            { value: "yes", label: "With a negative prompt" },
          ]}
          onChange={(value) => change({ guidance: value === "yes" })}
        />
      )}
    </fieldset>
  );
}

/** Returns a predicate that holds for the names of the machines. */
const isIn = (machines: PlannerMachine[]) => (name?: string) => machines.some((machine) => machine.name === name);

export function Form(props: Props) {
  const { state, resolved, backend, onChange } = props;
  const { question } = state;
  const change = (changed: PlannerQuestion) => onChange({ ...state, question: { ...question, ...changed } });
  const machines = question.machines ?? [];
  const connectedComfyUI = question.live ? backend.cluster?.question.comfyui : undefined;
  const knownComfyUI = [question.comfyui, connectedComfyUI].find(isIn(machines));
  const changeMachines = (changed: PlannerMachine[]) =>
    change({ machines: changed, comfyui: [question.comfyui].find(isIn(changed)) });
  return (
    <form class="card planner-form" aria-label="Question" onSubmit={(event) => event.preventDefault()}>
      <StartSelect backend={backend} onChange={onChange} />
      <Machines machines={machines} backend={backend} onChange={changeMachines} />
      {machines.length > 1 && (
        <fieldset>
          <legend>ComfyUI runs on</legend>
          <Select
            bare
            label="ComfyUI runs on"
            value={knownComfyUI ?? [resolved.comfyui].find(isIn(machines)) ?? machines[0]?.name ?? ""}
            onChange={(comfyui) => change({ comfyui })}
          >
            <Options choices={machines.map(({ name }) => ({ id: name, label: visible(name) }))} />
          </Select>
          {question.live && !knownComfyUI && (
            <small>Assumed, because no ComfyUI has connected from these machines.</small>
          )}
        </fieldset>
      )}
      <fieldset>
        <legend>Network</legend>
        <Select
          bare
          label="Network"
          value={question.network ?? (question.live ? "" : (resolved.network ?? ""))}
          onChange={(network) => change({ network })}
        >
          {question.live && <option value="">As it is in this cluster</option>}
          <Options choices={backend.catalogue.networks} />
        </Select>
      </fieldset>
      <ModelFields {...props} />
      <RequestFields {...props} />
    </form>
  );
}
