// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import type { PlannerCheckpoint, PlannerQuestion, Trouble } from "../../api.gen";
import { readAddress } from "../../router";
import { Command, Failure, PageHead, Troubles, visible } from "../../ui";
import { Approximations } from "./Approximations";
import { decode, encode, type State } from "./address";
import { type Part, useAnswers } from "./answers";
import type { Backend } from "./backend";
import { Networks, Upgrades } from "./Changes";
import { Form, withModel } from "./Form";
import { Memory, Result } from "./Result";
import { Section, stateLabel } from "./Section";
import { frameRate, StreamResult } from "./StreamResult";
import { forecastTime } from "./time";
import { Validation } from "./Validation";
import "./planner.css";

export const title = "Will it fit, and how fast?";

const maxQuotedParts = 4;
const maxQuotedLength = 48;

/** The headers that were read since the page was loaded, by file name. Back returns to them. */
const checkpoints = new Map<string, PlannerCheckpoint>();

function addressTroubles(ignored: string[], missingFile: string | undefined): Trouble[] {
  const troubles: Trouble[] = [];
  if (ignored.length > 0) {
    const quoted = ignored.slice(0, maxQuotedParts).map((part) => `“${part.slice(0, maxQuotedLength)}”`);
    const more = ignored.length > quoted.length ? ` and ${ignored.length - quoted.length} more` : "";
    troubles.push({
      level: "warning",
      what: `Parts of this address were not understood: ${quoted.join(", ")}${more}.`,
      fix: "The rest was kept, so check the form. The link may be damaged, or made for another cluster or version.",
    });
  }
  if (missingFile) {
    troubles.push({
      level: "warning",
      what: `This address names the checkpoint “${missingFile.slice(0, 200)}”, but a link cannot contain a file.`,
      fix: "Choose or drop the file again. Until then, the answer is for the model in the form.",
    });
  }
  return troubles;
}

function saveClusterFile(text: string) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "application/yaml" }));
  link.download = "cluster.yaml";
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

function Actions({ plan, link, isCommand }: { plan: Part; link: string; isCommand: boolean }) {
  const [copied, setCopied] = useState<string>();
  useEffect(() => {
    if (!copied) return undefined;
    const timer = setTimeout(() => setCopied(undefined), 3000);
    return () => clearTimeout(timer);
  }, [copied]);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(link);
      setCopied(link);
    } catch {
      // Pages served over plain HTTP have no clipboard.
      prompt("Copy this:", link);
    }
  };
  const text = plan.old ? undefined : plan.answer?.cluster_file;
  return (
    <>
      <button type="button" aria-disabled={!text} onClick={() => text && saveClusterFile(text)}>
        Save as a cluster file
      </button>
      <button type="button" class="planner-copy" aria-live="polite" onClick={copy}>
        {copied === link ? "Copied" : isCommand ? "Copy as a command" : "Copy link"}
      </button>
    </>
  );
}

/** Summary keeps the answer on a narrow screen while the form is edited. It is above the on-screen keyboard. */
function Summary({ plan, onClick }: { plan: Part; onClick: () => void }) {
  const { answer, error } = plan;
  const forecast = answer?.forecast;
  const image = answer?.comparison?.distorch ?? forecast;
  const rate = answer?.stream && `${frameRate(answer.stream.ordinary.fps)} frames per second`;
  const speed = forecast ? `${forecastTime(forecast.step_seconds)} per step` : rate;
  const figure = speed ?? (answer ? "Does not fit" : "Forecast");
  return (
    <button type="button" class={`planner-summary ${plan.old ? "planner-old" : ""}`} onClick={onClick}>
      <span>
        <b>{error ? "No answer" : figure}</b>
        <small>
          {error
            ? visible(error)
            : (stateLabel(plan) ?? (image && `${forecastTime(image.image_seconds)} per ${answer?.noun}`))}
        </small>
      </span>
      Details
    </button>
  );
}

/** Returns the state in the address, its answers, and functions that change it. */
function usePlanner(backend: Backend, query: URLSearchParams) {
  const text = query.toString();
  const decoded = useMemo(() => decode(new URLSearchParams(text), backend), [text, backend]);
  const [attempt, setAttempt] = useState(0);
  const retry = () => setAttempt((count) => count + 1);
  const checkpoint = checkpoints.get(decoded.file ?? "");
  const state = { question: decoded.question, deployment: decoded.deployment, file: checkpoint?.name };
  const key = JSON.stringify([state, attempt]);
  const parts = useAnswers(backend.ask, { ...state.question, checkpoint }, key);

  const address = (next: State) => `#/planner?${encode(next, backend)}`;
  const change = (next: State) => {
    if (address(next) !== location.hash) history.pushState(null, "", address(next));
    readAddress();
  };
  const addCheckpoint = (added: PlannerCheckpoint) => {
    checkpoints.set(added.name, added);
    // The address stays the same if it already names this file.
    retry();
    if (decoded.file !== added.name) change({ question: withModel(state.question, backend, {}), file: added.name });
  };
  const troubles = addressTroubles(decoded.ignored, checkpoint ? undefined : decoded.file);
  return { state, parts, troubles, fragment: address(state), change, addCheckpoint, retry };
}

interface Props {
  backend: Backend;
  query: URLSearchParams;
  /** Troubles of the surrounding page, shown before the Planner's own. */
  notices?: Trouble[];
  /** Returns a command that opens an address such as "#/planner?v=1". It replaces a link that others cannot open. */
  commandFor?: (fragment: string) => string;
}

/** Planner is the view of the dashboard and the whole of the hardware guide. Its state is in the address. */
export function Planner({ backend, query, notices = [], commandFor }: Props) {
  const { state, parts, troubles, fragment, change, addCheckpoint, retry } = usePlanner(backend, query);
  const link = commandFor?.(fragment) ?? new URL(fragment, location.href).href;
  const { plan } = parts;
  const { answer } = plan;
  const results = useRef<HTMLDivElement>(null);
  const showResult = () => {
    results.current?.querySelector("h2")?.focus({ preventScroll: true });
    results.current?.scrollIntoView();
  };
  const adopt = (question: PlannerQuestion) => change({ ...state, question });
  // The button of a tried change disappears, so the focus moves to the new answer.
  const tryChange = (question: PlannerQuestion) => {
    adopt(question);
    results.current?.querySelector("h2")?.focus();
  };
  const headline = plan.error
    ? "There is no answer to this question."
    : (answer?.headline ?? "Computing the forecast…");
  return (
    <div class={`planner stack ${plan.old ? "outdated" : ""}`}>
      <PageHead
        title={title}
        answer={headline}
        actions={<Actions plan={plan} link={link} isCommand={commandFor !== undefined} />}
      />
      <p class="sr-only" role="status">
        {answer && !plan.old && visible(answer.headline)}
      </p>
      <Troubles troubles={[...notices, ...troubles]} />
      <div class="planner-columns">
        <div class="planner-question">
          <Summary plan={plan} onClick={showResult} />
          <Form
            state={state}
            resolved={{ comfyui: answer?.comparison?.comfyui_node, ...answer?.question }}
            backend={backend}
            files={[...checkpoints.keys()]}
            onChange={change}
            onCheckpoint={addCheckpoint}
          />
        </div>
        <div class="stack planner-answers" ref={results}>
          {plan.error && <Failure error={plan.error} retry={retry} />}
          {(answer || !plan.error) && <Answers parts={parts} onNetwork={adopt} onTry={tryChange} />}
          <Validation validation={backend.catalogue.validation} />
        </div>
      </div>
    </div>
  );
}

interface AnswersProps {
  parts: ReturnType<typeof useAnswers>;
  onNetwork: (question: PlannerQuestion) => void;
  onTry: (question: PlannerQuestion) => void;
}

function Answers({ parts: { plan, splits, networks, upgrades }, onNetwork, onTry }: AnswersProps) {
  const { answer } = plan;
  const stream = answer?.stream;
  return (
    <>
      <Troubles troubles={answer?.troubles ?? []} />
      {stream ? <StreamResult part={plan} forecast={stream} /> : <Result plan={plan} splits={splits} onTry={onTry} />}
      {answer?.fits && !stream && <Approximations part={splits} />}
      {answer?.fits !== false && !stream && (
        <div class="planner-pair">
          <Networks part={networks} onTry={onNetwork} />
          <Upgrades part={upgrades} onTry={onTry} />
        </div>
      )}
      {answer?.forecast && <Memory plan={plan} forecast={answer.forecast} />}
      {answer?.command && (
        <Section
          part={plan}
          title="The same on the command line"
          aside={
            answer.question.model
              ? "Save the cluster file first"
              : "Save the cluster file beside the model's file, and run it there"
          }
        >
          <Command command={answer.command} />
        </Section>
      )}
    </>
  );
}
