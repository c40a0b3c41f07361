# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The line that ends each sampling: which PCs computed, and what that gained.

The shares come from the answers to the run's forwards. The gain is a ratio of two
forecasts for the deployment's workload: a step on the best single PC, and a step of the
plan that ran.
"""

from __future__ import annotations

import collections
import concurrent.futures
import json
import threading
import urllib.parse
from typing import Any

from .errors import ClusterError

WAIT_SECONDS = 2.0  # at the end of a run, for a baseline that is not known yet
TIMEOUT_SECONDS = 60.0  # of the requests for a baseline
SAME_SPEED = 0.05  # a gain or loss below this fraction counts as none
# Parts of a deployment's spec that the baseline shares. The others choose a placement.
BASELINE_SPEC = ("model", "workload", "dtype", "storage", "compute", "reserve", "excludes", "with")


def _parse(metadata: dict[str, str], key: str, kind: type) -> Any:
    """Returns a JSON value of an answer's metadata. It is empty if it is missing or malformed."""
    try:
        value = json.loads(metadata.get(key, ""))
    except ValueError:
        return kind()
    return value if isinstance(value, kind) else kind()


class Outcome:
    """Collects what the answers of one run report. Its methods may be called from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shares: dict[str, float] = collections.defaultdict(float)  # summed over forwards, by node name
        self._epochs: set[str] = set()
        self._forecast: dict[str, Any] = {}
        self._in_flight = 0
        self.paired = False  # at least two forwards were in flight together, as with CFG

    def count_in_flight(self, change: int) -> None:
        """Records that forwards have started, or ended if change is negative."""
        with self._lock:
            self._in_flight += change
            self.paired |= self._in_flight > 1

    def record(self, metadata: dict[str, str]) -> None:
        """Adds one answer. An older coordinator reports the stages' nodes but no shares."""
        nodes = _parse(metadata, "shares", list) or _parse(metadata, "timing", dict).get("stages") or []
        with self._lock:
            for node in nodes:
                if isinstance(node, dict) and node.get("node_name"):
                    self._shares[str(node["node_name"])] += node.get("share") or 0.0
            self._epochs.add(metadata.get("epoch", ""))
            self._forecast = _parse(metadata, "forecast", dict)

    @property
    def plan(self) -> tuple[frozenset[str], float]:
        """The epochs of the plans that answered, and the last one's forecast of a step in seconds."""
        with self._lock:
            return frozenset(self._epochs), self._forecast.get("pair_s" if self.paired else "step_s") or 0.0

    def describe(self, baseline: dict[str, Any] | None) -> str:
        """Returns the line. baseline is single_host of a plan's report, or None if it is not known."""
        with self._lock:
            shares = sorted(self._shares.items(), key=lambda item: -item[1])
        total = sum(share for _, share in shares)
        who = ", ".join(f"{name} {100 * share / total:.0f} %" if total else name for name, share in shares)
        return "; ".join(part for part in (who, self._gain([name for name, _ in shares], baseline)) if part)

    def _gain(self, names: list[str], baseline: dict[str, Any] | None) -> str:
        epochs, step = self.plan
        if len(epochs) > 1:
            return "the plan changed during the run"
        if baseline is None:
            return ""
        if not baseline.get("fits"):
            return "the model does not fit on one PC"
        best, alone = baseline.get("name"), baseline.get("step_seconds")
        if not step or not alone:
            return ""
        if alone / step >= 1 + SAME_SPEED:
            return f"{alone / step:.1f} times as fast as {best} alone (forecast)"
        if names == [best]:
            return "no gain from other PCs"
        if step / alone >= 1 + SAME_SPEED:
            return f"takes {step / alone:.1f} times as long as {best} alone (forecast)"
        return f"no faster than {best} alone (forecast)"


class Baseline:
    """Fetches the forecast for the best single PC in the background, once for each plan of a Target."""

    def __init__(self, target: Any) -> None:
        self._target = target
        self._lock = threading.Lock()
        self._key: object = None
        self._future: concurrent.futures.Future[dict[str, Any] | None] | None = None

    def prefetch(self, outcome: Outcome) -> None:
        """Starts the request for a run's plan unless it has been made. It never waits."""
        key = (self._target.part, outcome.plan, outcome.paired)
        with self._lock:
            if key == self._key:
                return
            self._key, self._future = key, None
            try:
                client = self._target.cluster.client()
                self._future = client.threads.submit(_fetch_baseline, client, self._target.part, outcome.paired)
            except (ClusterError, RuntimeError):  # the connection line has changed, so the client is closed
                self._key = None

    def result(self) -> dict[str, Any] | None:
        """Returns the last requested baseline, or None if it is late. A failed request is repeated in the next run."""
        future = self._future
        if future is None or not concurrent.futures.wait([future], WAIT_SECONDS).done:
            return None
        if future.cancelled() or future.exception() is not None:
            self._key = None
            return None
        return future.result()


def _fetch_baseline(client: Any, name: str, paired: bool) -> dict[str, Any] | None:
    """Plans a deployment again, with its own memory counted as free, and returns the report's single_host."""
    deployment = client.get("/v1/deployments/" + urllib.parse.quote(name, safe=""), TIMEOUT_SECONDS)
    if deployment.get("first"):  # the second model of a pair is planned with the first
        name = deployment["first"]
        deployment = client.get("/v1/deployments/" + urllib.parse.quote(name, safe=""), TIMEOUT_SECONDS)
    spec = {key: value for key, value in (deployment.get("spec") or {}).items() if key in BASELINE_SPEC}
    spec.update(model=deployment.get("model_id") or spec.get("model"), objective="pair" if paired else "latency")
    plan = client.send("POST", "/v1/plan?deployment=" + urllib.parse.quote(name, safe=""), spec, TIMEOUT_SECONDS)
    baseline = (plan.get("report") or {}).get("single_host")
    return baseline if isinstance(baseline, dict) else None


def describe_machines(deployment: dict[str, Any]) -> str:
    """Returns the PCs and devices of a deployment's plan, such as "den (cuda:0), attic (cuda:0)"."""
    devices: dict[str, dict[str, None]] = {}
    for stage in deployment.get("plan") or []:
        for member in stage.get("members") or [stage]:
            for rank in member.get("ranks") or [member]:
                devices.setdefault(member.get("node", ""), {})[rank.get("device", "")] = None
    return ", ".join(f"{node} ({', '.join(names)})" for node, names in devices.items())
