// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Invite, Machine } from "../../api.gen";
import { clock, gib } from "../../format";
import { replaceQuery, type ViewProps } from "../../router";
import { hasScope } from "../../state/api";
import { connection, now, objects } from "../../state/live";
import { Card, Command, Empty, Failure, Name, PageHead, Segmented, Sentence, Troubles } from "../../ui";
import { createInvitation, type Invitation, invitation, usePolling } from "./invitation";
import "./add.css";

/** After this long without progress, the list of things to check opens by itself. */
const CHECKS_DELAY_MS = 90_000;
/** An agent is briefly unlisted between measuring and registering. */
const REGISTER_GRACE_MS = 5000;
const TITLE = "Add a machine";

type Phase = "new" | "expired" | "waiting" | "joined" | "measuring" | "ready";

const STEPS = [
  { phase: "waiting", title: "Start", text: "You run the command on the new machine." },
  { phase: "joined", title: "Join", text: "The machine gets its own certificate." },
  { phase: "measuring", title: "Measure", text: "It measures its speed. This happens once." },
  { phase: "ready", title: "Ready", text: "Plans can use it." },
] as const;

function phaseOf(current: Invitation | undefined, machine: Machine | undefined): Phase {
  if (current?.status.state !== "joined") return current?.status.state ?? "new";
  if (machine?.problems?.some((problem) => problem.check === "port")) return "ready"; // that phase shows the fix
  if (!machine || machine.state === "missing" || machine.state === "unresponsive") return "joined";
  return machine.state === "measuring" ? "measuring" : "ready";
}

/** Returns the phase, but does not go back from measuring to joined while the agent registers. */
function useSteadyPhase(phase: Phase): Phase {
  const measuredAt = useRef(0);
  if (phase !== "joined") measuredAt.current = phase === "measuring" ? now.value : 0;
  return phase === "joined" && now.value - measuredAt.current < REGISTER_GRACE_MS ? "measuring" : phase;
}

export default function AddMachine({ query }: ViewProps) {
  const pollError = usePolling();
  const current = invitation.value;
  const name = current?.status.machine ?? "";
  const machine = objects.machine.value.get(name);
  const phase = useSteadyPhase(phaseOf(current, machine));
  if (!hasScope("invite")) return <WithoutScope />;
  const answer =
    phase === "ready" && machine?.condition ? "The machine has joined, but cannot help yet." : answerOf(phase, name);
  return (
    <>
      <PageHead title={TITLE} answer={<span aria-live="polite">{answer}</span>} />
      {pollError !== undefined && <Failure error={pollError} />}
      {phase === "waiting" && current && <Troubles troubles={current.invite.troubles} />}
      <div class="cols add-cols">
        <Step phase={phase}>
          {phase === "waiting" && current ? (
            <Commands invite={current.invite} system={query.get("system")} />
          ) : (
            <Outcome phase={phase} name={name} machine={machine} />
          )}
        </Step>
        <Card title="Progress">
          <Progress phase={phase} canHelp={!machine?.condition} />
        </Card>
      </div>
      {current && (phase === "waiting" || phase === "joined") && <Checks current={current} />}
    </>
  );
}

function answerOf(phase: Phase, name: string): ComponentChildren {
  const about = (text: string) => (
    <>
      <b>
        <Name name={name} />
      </b>{" "}
      {text}
    </>
  );
  return {
    new: "Another PC joins this cluster with one command.",
    expired: "No machine joined before the command expired.",
    waiting: "Paste the commands on the new machine, and it appears here.",
    joined: about("has joined, but its agent has not reported yet."),
    measuring: about("has joined and is measuring its speed."),
    ready: about("is ready."),
  }[phase];
}

function WithoutScope() {
  return (
    <>
      <PageHead title={TITLE} answer="This session may not invite machines." />
      <Empty title="Create a token on the coordinator's machine" command="distorch token create --out token.txt">
        Or run <code>distorch open</code> there. Its link has the scope <code>invite</code>.
      </Empty>
    </>
  );
}

/** The card that changes with the phase. It takes the focus when the focused control is replaced. */
function Step({ phase, children }: { phase: Phase; children: ComponentChildren }) {
  const card = useRef<HTMLDivElement>(null);
  const shown = useRef(phase);
  useLayoutEffect(() => {
    if (shown.current !== phase && document.activeElement === document.body)
      card.current?.focus({ preventScroll: true });
    shown.current = phase;
  }, [phase]);
  return (
    <div class="card add-step" ref={card} tabIndex={-1}>
      {children}
    </div>
  );
}

function CreateButton({ label, look = "primary" }: { label: string; look?: string }) {
  const [isRunning, setRunning] = useState(false);
  const [error, setError] = useState<unknown>();
  const isBlocked = isRunning || connection.value !== "live";
  async function create() {
    if (isBlocked) return;
    setRunning(true);
    setError(undefined);
    await createInvitation().catch(setError);
    setRunning(false);
  }
  return (
    <>
      <button type="button" class={look} aria-disabled={isBlocked} onClick={create}>
        {label}
      </button>
      {error !== undefined && <Failure error={error} />}
    </>
  );
}

/** Guesses that the new machine runs the same system as this one. */
function guessSystem(): string {
  if (/Macintosh/.test(navigator.userAgent)) return "macos";
  return /X11/.test(navigator.userAgent) ? "linux" : "windows";
}

function Commands({ invite, system }: { invite: Invite; system: string | null }) {
  const find = (id: string | null) => invite.systems.find((candidate) => candidate.id === id);
  const chosen = find(system) ?? find(guessSystem());
  if (!chosen) return null;
  return (
    <div class="stack">
      <div class="add-head">
        <h2>On the new machine</h2>
        <Segmented
          label="System of the new machine"
          value={chosen.id}
          options={invite.systems.map(({ id, name }) => ({ value: id, label: name }))}
          onChange={(id) => replaceQuery({ system: id })}
        />
      </div>
      {chosen.install && (
        <div class="add-command">
          <p>
            <b>1. Install distorch.</b> <span class="soft">Skip this if it is installed.</span>
          </p>
          {chosen.prepare && (
            <p class="soft">
              <Sentence text={chosen.prepare} />
            </p>
          )}
          <Command command={chosen.install} label="the command that installs distorch" />
        </div>
      )}
      <div class="add-command">
        <p>
          <b>{chosen.install && "2. "}Join the cluster.</b>{" "}
          <span class="soft">Paste this into {chosen.shell}, and leave it running.</span>
        </p>
        <Command command={chosen.join} label="the command that joins the cluster" />
        <small>
          <Sentence text={chosen.note} />
        </small>
      </div>
      <div class="row-wrap add-secret">
        <p>
          The command contains a secret. It admits one machine, until {clock(invite.expires, now.value)} or until you
          create a new command.
        </p>
        <CreateButton label="New command" look="small" />
      </div>
    </div>
  );
}

function Outcome({ phase, name, machine }: { phase: Phase; name: string; machine: Machine | undefined }) {
  if (phase === "new" || phase === "expired") {
    return (
      <Empty title={phase === "new" ? "Invite a machine" : "The command has expired"}>
        <p>The command works for one machine with Windows, Linux or macOS. It expires after an hour.</p>
        <div class="row-wrap">
          <CreateButton label={phase === "new" ? "Create the command" : "Create a new command"} />
        </div>
        <p class="note">
          If ComfyUI started this cluster, <i>Add a PC</i> in its sidebar needs no command.
        </p>
        <p class="note">
          In a terminal, use <code>distorch token create</code>. In Kubernetes, pods join without a token: add them to{" "}
          <code>agents</code> in the chart's values.
        </p>
      </Empty>
    );
  }
  return (
    <div class="stack">
      <h2>
        <Name name={name} />
      </h2>
      {phase === "ready" && machine ? (
        <Ready machine={machine} />
      ) : (
        <p class="soft">Leave its terminal open. Its devices appear here when it has measured them.</p>
      )}
      <div class="row-wrap">
        {phase === "ready" && (
          <a class="button primary" href="#/">
            Show the cluster
          </a>
        )}
        <CreateButton label="Add another machine" look="" />
      </div>
    </div>
  );
}

function Ready({ machine }: { machine: Machine }) {
  const problems = machine.problems ?? [];
  const troubles = problems.map(
    ({ severity, text, fix = "" }) =>
      ({ level: severity === "broken" ? "error" : "warning", what: text, fix }) as const,
  );
  const unused = problems.some((problem) => problem.check === "card") ? [] : machine.unused_gpus;
  return (
    <>
      <ul class="list">
        {machine.devices.map((device) => (
          <li key={device.name}>
            <div>
              <Name name={device.model || device.name} /> {device.model && <span class="soft">{device.name}</span>}
            </div>
            {device.memory && <span>{gib(device.memory.total_bytes)}</span>}
          </li>
        ))}
      </ul>
      <Troubles troubles={troubles} />
      {unused.map((gpu) => (
        <p key={gpu.name} class="warn">
          <Name name={gpu.name} /> is not used: <Sentence text={gpu.reason} />
        </p>
      ))}
      <div class="add-command">
        <p>
          <b>Start it at boot.</b>{" "}
          <span class="soft">Stop the agent there, then run this with an administrator's rights.</span>
        </p>
        <Command command="distorch service install agent" />
      </div>
    </>
  );
}

function Progress({ phase, canHelp }: { phase: Phase; canHelp: boolean }) {
  const reached = STEPS.findIndex((step) => step.phase === phase);
  return (
    <ol class="add-progress">
      {STEPS.map((step, i) => {
        const isDone = i < reached || (phase === "ready" && canHelp);
        return (
          <li key={step.phase} class={isDone ? "add-done" : ""} aria-current={i === reached ? "step" : undefined}>
            <b>{step.title}</b>
            {isDone && <span class="sr-only"> (done)</span>}
            <small>{step.text}</small>
          </li>
        );
      })}
    </ol>
  );
}

function Checks({ current }: { current: Invitation }) {
  return (
    <details class="card add-checks" open={now.value - current.since > CHECKS_DELAY_MS}>
      <summary>If nothing happens</summary>
      <ul class="cols">
        {current.invite.checks.map((check) => (
          <li key={check.what} class="add-command">
            <b>
              <Sentence text={check.what} />
            </b>
            <p class="soft">
              <Sentence text={check.fix} />
            </p>
            {check.command && <Command command={check.command} />}
          </li>
        ))}
      </ul>
    </details>
  );
}
