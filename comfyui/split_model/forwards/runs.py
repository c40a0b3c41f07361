# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A run on the cluster and the requests of its forwards, for hand-written and recorded graphs alike."""

from __future__ import annotations

import abc
import json
import math
import threading
import time
import uuid
from collections.abc import Sequence
from typing import Any

import comfy.model_management
import torch

from ... import wire
from ...cluster import cluster as clusters
from ...cluster import late
from ...cluster.client import PATIENCE_SECONDS, Call, Client
from ...cluster.endpoint import outage
from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals.host import interrupt, speed
from ...errors import Cancelled, ClusterError, Unreachable
from . import outcome, replicas

DEADLINE_SECONDS = 300.0  # without progress, plus ten times the forecast. A new plan may have to load meanwhile.
MAX_FORWARD_SECONDS = 1800.0  # up to which the coordinator extends the deadline of a forward that makes progress
SILENCE_SECONDS = 60.0  # that the cluster may be late in keeping the deadline
BUSY_SECONDS = 0.25  # until a forward that found no room asks again
BRANCHES = 1 << 12  # conditions and rows that a run tells apart


class Run:
    """One sampling: its id on the cluster, and what its forwards reported."""

    def __init__(self, least: dict | None = None, headers: dict | None = None):
        self.id = uuid.uuid4().hex
        self.headers = headers or {}  # of its forwards; they describe the run for the dashboard
        self.least = least or {}  # workload that the whole of it needs, as far as its conditions tell
        self.forwards, self.seconds, self.forecast, self.numerics, self.where = 0, 0.0, 0.0, "", ""
        self.step = -1
        self.choices: list[str] = []  # speed options of the workflow
        self.wanted: dict | None = None  # the loader's spec with those that the cluster can apply
        self._lock = threading.Lock()
        self._branches: dict[tuple[int, Any, int], int] = {}
        self._steps: dict[int, int] = {}
        self._heard: set[str] = set()
        self._news: list[str] = []
        self.notices: list[str] = []  # all news of the run
        self.raw_texts: list[torch.Tensor] = []  # that ComfyUI takes for prepared ones
        self.video: Any = None  # the causal.Video of a sampling with ar_video
        self.outcome = outcome.Outcome()
        self.routing = replicas.Routing()
        self._rows: dict[int, int] = {}  # the batch row of each branch

    def expect(self, ready: int, expected: int, any_class: bool = False) -> None:
        """Announces independent forwards. Each forward of the run then reports them: see replicas.demand."""
        self.routing.expect(replicas.Demand(ready, expected, any_class))

    def row_of(self, branch: int) -> int:
        return self._rows.get(branch, 0)

    def place(self, cond: int, condition: Any, row: int) -> tuple[int, int]:
        """(step, branch) of a forward: a branch for each condition and row, which counts its
        own steps; 0 is the first positive's and 1 the first negative's. Samplers such as heun
        call a step twice, so the sampler's own number does not do.
        """
        with self._lock:
            key = (cond, condition, row)
            branch = self._branches.get(key)
            if branch is None:
                taken = set(self._branches.values())
                branch = (
                    cond
                    if row == 0 and cond in (0, 1) and cond not in taken
                    else next(i for i in range(2, 1 << 16) if i not in taken)
                )
                self._branches[key] = branch
                self._rows[branch] = condition.row if isinstance(condition, replicas.RowBranch) else row
            step = self._steps.get(branch, 0)
            self._steps[branch] = step + 1
            self.step = max(self.step, step)
            return step, branch

    @property
    def crowded(self) -> bool:
        return len(self._branches) > BRANCHES

    def take(self, metadata: dict, seconds: float) -> None:
        self.outcome.record(metadata, seconds)
        with self._lock:
            self.forwards += 1
            self.seconds += seconds
            self.numerics = metadata.get("numerics", self.numerics)
            if line := speed.describe_ignored(self.choices, metadata.get("class", "")):
                self._hear(speed.IGNORED, line)
            self.outcome.kernel_note = speed.describe_substitution(self.choices, metadata.get("class", ""))
            if delay := metadata.get("delay"):
                self._hear(delay, f"step {self.step + 1} took longer: {delay}")
            if self.numerics.startswith("changed at "):
                self._hear(self.numerics, f"numerics: {self.numerics}")
            try:
                self.forecast = float(json.loads(metadata.get("forecast", "{}")).get("step_s") or 0)
            except (ValueError, TypeError, AttributeError):
                pass

    def notify(self, lines: list[str]) -> None:
        """Adds notices. Each is shown once in a run."""
        with self._lock:
            for line in lines:
                self._hear(line, line)

    def _hear(self, what: str, text: str) -> None:
        if what not in self._heard:
            self._heard.add(what)
            self._news.append(text)
            self.notices.append(text)

    def news(self) -> list[str]:
        """What answers have told since the last call, and none before."""
        with self._lock:
            news, self._news = self._news, []
            return news

    def summary(self) -> str:
        if not self.forwards:
            return "no model calls"
        each = clusters.seconds(self.seconds / self.forwards)
        text = f"1 model call, {each}" if self.forwards == 1 else f"{self.forwards} model calls, {each} each"
        if self.forecast:
            text += f" (expected {clusters.seconds(self.forecast)})"
        return text + (f"; {self.numerics}" if self.numerics else "")


class Request(abc.ABC):
    """One forward on its way, with its retries."""

    def __init__(self, target: clusters.Target, client: Client, run: Run, place: tuple[int, int]):
        self.target, self.client, self.of = target, client, run
        self.step, self.branch = place
        self.call = Call()
        self.end: float | None = None  # when its answer is overdue, once it was sent

    @abc.abstractmethod
    def _prepare(self) -> str:
        """Sends the forward's blobs, and returns the name of its deployment once that is ready."""

    @abc.abstractmethod
    def _ask(self, name: str) -> list[torch.Tensor]:
        """Sends the forward to a deployment with _post."""

    @abc.abstractmethod
    def _read(self, tensors: dict) -> list[torch.Tensor]:
        """Returns the forward's outputs from the tensors of its answer."""

    def run(self) -> list[torch.Tensor]:
        try:
            return endpoint_state.waiter.retry(self._attempt, lambda: self.client, self.call, self._needs_pc)
        except Cancelled:
            raise
        except ClusterError as e:
            raise self.named(e) from None
        except wire.Malformed as e:
            error = ClusterError(f"the cluster's answer is not in safetensors format ({e})", "internal")
            raise self.named(error) from None

    def _attempt(self) -> list[torch.Tensor]:
        try:
            return self._run()
        except ClusterError as e:
            self.end = None  # waiting for the cluster has its own limit
            if e.code == outage.PAUSED or outage.may_lack_pc(e):
                self.target.forget()
            raise

    def _needs_pc(self, e: ClusterError) -> bool:
        """Returns whether to wait for an absent PC after an error."""
        return True

    def named(self, e: ClusterError) -> ClusterError:
        """The error with the deployment and the step, and a way out where it has none."""
        out = (
            "; queue the prompt again"
            if isinstance(e, Unreachable) or e.code in ("unavailable", "deadline", "internal")
            else ""
        )
        text = f"distorch, deployment {self.target.part}, step {self.step + 1}: {e}{out}"
        named = ClusterError(text, e.code, e.details)
        named.is_first_step, named.is_given_back = self.step == 0, e.is_given_back
        named.needs_local_model = e.needs_local_model or (named.is_first_step and e.details.get("feasible") is False)
        return named

    def _run(self) -> list[torch.Tensor]:
        repeats, begin = 0, time.monotonic()
        while True:
            self.end = None  # waiting for a deployment has no deadline
            name = self._prepare()
            try:
                return self._ask(name)
            except ClusterError as e:
                if e.code == "busy" and time.monotonic() < begin + DEADLINE_SECONDS:
                    if self.call.cancelled.wait(BUSY_SECONDS):
                        self.call.check()
                    continue
                repeats += 1
                if repeats > 3 or not self._recover(e):
                    raise

    def _recover(self, e: ClusterError) -> bool:
        """Prepares a retry after an error. Returns False if a retry cannot help."""
        if e.code == "missing_blobs":
            self.client.forget_blobs(e.details.get("missing") or ())
            return True
        if e.code == "not_found" and self.target.owned:
            self.target.forget()
            return True
        return False

    def _post(self, path: str, tensors: dict, metadata: dict) -> list[torch.Tensor]:
        """Sends the forward once, and returns what _read makes of the answer's tensors."""
        begin = time.monotonic()
        deadline = DEADLINE_SECONDS + 10 * self.of.forecast
        self.end = begin + max(deadline, MAX_FORWARD_SECONDS) + SILENCE_SECONDS
        common = {
            "run": self.of.id,
            "id": uuid.uuid4().hex,
            "step": str(self.step),
            "branch": str(self.branch),
            "deadline_ms": str(int(deadline * 1e3)),
        }
        timeout = deadline + SILENCE_SECONDS

        def send(routed: dict, changed: dict, call: Call) -> tuple[dict, dict]:
            body = wire.pack(tensors, {**common, **metadata, **changed})
            headers = {"Content-Type": "application/octet-stream", **self.of.headers, **routed}
            headers["Distorch-Deadline-From"] = "progress"
            return self.client.call("POST", path, body, headers, timeout, PATIENCE_SECONDS, call, wire.read)

        def repeat(routed: dict, branch: int, call: Call) -> tuple[dict, int]:
            outputs, said = send(routed, {"id": uuid.uuid4().hex, "branch": str(branch)}, call)
            return said, sum(t.nbytes for t in self._read(outputs))

        row = self.of.row_of(self.branch)
        headers = self.of.routing.route(self.target, row)
        with self.of.routing.measuring(self.target, repeat):
            outputs, said = send(headers, {}, self.call)
        parts = self._read(outputs)
        self.of.take(said, time.monotonic() - begin)
        self.of.routing.record(self.target, row, headers, said, sum(t.nbytes for t in parts))
        return parts


def gather(forwards: Sequence[Request], futures: list, stop: threading.Event | None) -> list[list[torch.Tensor]]:
    """Waits for forwards of one run. Cancels all of them when one fails or the user interrupts.

    With stop, that event takes the place of ComfyUI's interrupt. Call interrupt.wake after setting it.
    """
    first, run = forwards[0], forwards[0].of
    lookout = late.Lookout(first.client, first.target, run.seconds / max(1, run.forwards))
    polled = time.monotonic()
    try:
        for _ in interrupt.until_done(futures):
            before, polled = polled, time.monotonic()
            if polled - before > outage.SLEEP_SECONDS:  # on Windows, the clock advances while the PC sleeps
                endpoint_state.waiter.record_outage()
                for f in forwards:
                    f.end = f.end and f.end + polled - before
            if not endpoint_state.waiter.describe():
                lookout.look()
            if stop is None:
                comfy.model_management.throw_exception_if_processing_interrupted()
            elif stop.is_set():
                raise Cancelled("cancelled", "canceled")
            endpoint_state.waiter.check_gpu()
            overdue = [f for f in forwards if polled > (f.end or math.inf)]
            if overdue:
                raise overdue[0].named(ClusterError("no answer within the deadline", "deadline"))
        return [f.result() for f in futures]
    except BaseException:
        for f in forwards:
            f.call.cancel()
        raise
    finally:
        lookout.over(run.news(), run.notices)


def end(cluster: clusters.Cluster, run: Run) -> None:
    """Tells the cluster that a run is over, even if no forward was answered. Until then
    other clients wait for the model's memory.
    """

    def tell() -> None:
        try:
            cluster.client().call("DELETE", f"/v1/runs/{run.id}", timeout=5)
        except ClusterError:
            pass

    threading.Thread(target=tell, name="distorch-end", daemon=True).start()
