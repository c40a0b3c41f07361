// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The hardware guide: the Planner as static files, with the planner in a worker of this browser.

// The shared styles come first, so that the Planner's rules override them.
import "../ui";
import "./site.css";

import { signal } from "@preact/signals";
import { render } from "preact";
import type { PlannerAnswer, PlannerCatalogue, PlannerQuestion, PlannerStage, Trouble } from "../api.gen";
import { address, readAddress } from "../router";
import { Brand, errorMessage, Loading, PageHead, Status, Troubles } from "../ui";
import { encode } from "../views/planner/address";
import type { Backend } from "../views/planner/backend";
import { Planner, title } from "../views/planner/Planner";
import { Engine, fetchFile } from "./engine";

/** Recorded is the content of recorded.json: the catalogue, and the answer to the first example. */
interface Recorded {
  catalogue: PlannerCatalogue;
  question: PlannerQuestion;
  answers: Record<PlannerStage, PlannerAnswer>;
}

const engine = new Engine();
const backend = signal<Backend>();
const isReady = signal(false);
const trouble = signal<Trouble>();

async function loadEngine() {
  try {
    await engine.load();
    isReady.value = true;
    trouble.value = undefined;
  } catch (error) {
    const what = "The planner cannot start, so only the recorded example has an answer.";
    trouble.value = { level: "error", what, fix: errorMessage(error) };
  }
}

/** Returns a backend that gives the recorded answer to its question until the module is ready. */
function createBackend(recorded: Recorded): Backend {
  const created: Backend = {
    catalogue: recorded.catalogue,
    async ask(question, abort) {
      const isRecorded = !question.checkpoint && encode({ question }, created) === encode(recorded, created);
      if (isRecorded && !isReady.value) return recorded.answers[question.stage ?? "plan"];
      if (trouble.value) void loadEngine();
      return engine.ask(question, abort);
    },
  };
  return created;
}

async function start() {
  if (location.protocol === "file:") {
    trouble.value = {
      level: "error",
      what: "Browsers do not run the planner from a file:// address.",
      fix: "Run this command in the guide's folder, and open http://127.0.0.1:8000/.",
      command: "python3 -m http.server --bind 127.0.0.1 8000",
    };
    return;
  }
  try {
    backend.value = createBackend(await (await fetchFile("recorded.json")).json());
  } catch (error) {
    trouble.value = { level: "error", what: "The guide cannot load recorded.json.", fix: errorMessage(error) };
    return;
  }
  await loadEngine();
}

function EngineStatus() {
  if (trouble.value) return <Status tone="error">The planner is not running</Status>;
  if (isReady.value) return <Status tone="good">Computed in this browser. Nothing is sent.</Status>;
  return <Status tone="waiting">Loading the planner…</Status>;
}

function View() {
  const troubles = trouble.value ? [trouble.value] : [];
  if (!address.value) {
    troubles.push({ level: "warning", what: "This address is damaged.", fix: "The form shows an example instead." });
  }
  if (backend.value) {
    return <Planner backend={backend.value} query={address.value?.query ?? new URLSearchParams()} notices={troubles} />;
  }
  return (
    <>
      <PageHead title={title} answer="Try GPUs and networks before you buy them." />
      {trouble.value ? <Troubles troubles={troubles} /> : <Loading />}
    </>
  );
}

function Site() {
  return (
    <>
      <header class="top site-top">
        <Brand />
        <span>Hardware guide</span>
        <EngineStatus />
      </header>
      <main>
        <View />
      </main>
      <footer class="site-footer">
        <small>
          distorch runs ComfyUI's models across several machines. This guide uses its planner. Licences:{" "}
          <a href="licences.txt">page</a>, <a href="planner-licences.txt">planner</a>.
        </small>
      </footer>
    </>
  );
}

addEventListener("hashchange", readAddress);
void start();
render(<Site />, document.body.appendChild(document.createElement("div")));
