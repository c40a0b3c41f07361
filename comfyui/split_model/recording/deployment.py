# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The backend that computes recorded graphs on the cluster."""

from __future__ import annotations

import collections
import contextlib
import json
import logging
import threading
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import comfy.model_management
import torch

from ...cluster import sharing
from ...cluster.client import Call
from ...cluster.cluster import Target
from ...cluster.endpoint import state as endpoint_state
from ...cluster.endpoint import uploads
from ...comfy_internals.host import interrupt
from ...errors import Cancelled, ClusterError
from ...lru import LRU
from ..forwards import runs
from . import blobs, pack_weights
from . import state as recording_state
from .ahead import FirstStepPredictor, Prediction, Predictor
from .blobs import Blob, GraphBlob
from .deferral import RecordedCall
from .graph import Graph
from .recorder import Recorder
from .reuse import ModuleCache

log = logging.getLogger("distorch")

MAX_GRAPHS = 8  # of one request for a deployment
MIN_CHECKED_BYTES = 16 << 20  # of a forward's inputs; smaller ones are sent without asking for the limit


class NoRoom(ClusterError):
    """A graph fits on no cluster device, ran out of memory on one, or has inputs above the coordinator's limit."""


class RecordedTarget(Target):
    """A deployment that is placed for the recent graphs of one part of a workflow."""

    def __init__(self, target: Target, part: str):
        super().__init__(target.cluster, target.name, target.model, target.wanted)
        self.kind = part
        self._graphs_lock = threading.Lock()
        self._graphs: LRU[str, GraphBlob] = LRU(MAX_GRAPHS)  # by Graph.digest
        self._in_use: set[str] = set()  # those of the current run

    def remember(self, graph: Graph) -> GraphBlob:
        """Adds a graph to the next request for a deployment, and returns its blob."""
        with self._graphs_lock:
            blob = self._graphs[graph.digest] if graph.digest in self._graphs else GraphBlob(graph)
            self._graphs[graph.digest] = blob
            self._in_use.add(graph.digest)
            return blob

    def drop_graphs(self, is_dropped: Callable[[GraphBlob], bool]) -> bool:
        """Forgets graphs. Returns whether there were any."""
        with self._graphs_lock:
            count = len(self._graphs)
            self._graphs.remove_if(lambda _, blob: is_dropped(blob))
            return len(self._graphs) < count

    def drop_earlier_graphs(self, is_dropped: Callable[[GraphBlob], bool] = bool) -> bool:
        """Forgets graphs of earlier runs. Returns whether there were any."""
        return self.drop_graphs(lambda blob: blob.key not in self._in_use and is_dropped(blob))

    def end_run(self, run: runs.Run) -> None:
        with self._graphs_lock:
            self._in_use = set()
        if run.forwards:
            self.cluster.last[self.part] = run.summary()

    def _spec(self, workload: dict, wanted: dict) -> dict:
        with self._graphs_lock:
            graphs = list(self._graphs.values())
        return {"recorded": {"part": self.kind, "graphs": [g.digest for g in graphs]}, **wanted}

    def _acquire(self, need: dict, earlier: list, call: Call, run: str, wanted: dict) -> dict:
        client = self.cluster.client()
        for attempts_left in reversed(range(4)):
            with self._graphs_lock:
                graphs = list(self._graphs.values())
            uploads.send(client, [file for g in graphs for file in g.brought], call)
            for blob in graphs:
                blob.upload(client, call)
            try:
                return super()._acquire(need, earlier, call, run, wanted)
            except ClusterError as e:
                if e.code == "missing_blobs" and attempts_left:
                    client.forget_blobs(e.details.get("missing") or ())
                elif e.code not in ("conflict", "bad_request") or not attempts_left or not self.drop_earlier_graphs():
                    raise
        raise AssertionError("the last attempt returns or raises")


class RecordedForward(runs.Request):
    """One forward of a recorded graph on its way."""

    target: RecordedTarget

    def __init__(
        self,
        target: RecordedTarget,
        run: runs.Run,
        branch: Hashable,
        graph: Graph,
        kept: dict[int, Blob],
        bundle: Blob | None = None,
    ):
        place = run.place(branch if isinstance(branch, int) else -1, branch, 0)
        super().__init__(target, target.cluster.client(), run, place)
        self.graph, self.kept, self.bundle, self.blob = graph, kept, bundle, target.remember(graph)
        self.future = self.client.threads.submit(self.run)

    def _check_size(self) -> None:
        """Raises the coordinator's error for a body that is too large, before any placement or upload."""
        size = sum(given.data.numel() for i, given in enumerate(self.graph.inputs) if i not in self.kept)
        if size >= MIN_CHECKED_BYTES:
            limit = self.client.get("/v1", call=self.call)["limits"]["forward_bytes"]
            if size > limit:
                raise ClusterError(
                    f"the forward's inputs have {size >> 20} MiB, and the coordinator accepts {limit >> 20} MiB; "
                    "use a smaller image or video, or a tiled node",
                    "too_large",
                )

    def _prepare(self) -> str:
        self._check_size()
        is_first_step = self.target.kind == "diffusion" and not self.of.forwards
        self.target.demand_query = self.of.routing.query(self.target) if is_first_step else ""
        name = self.target.ready({}, self.call, self.of.id, self.of.wanted)
        self.of.notify(self.target.notices)
        for blob in filter(None, (self.blob, self.bundle, *self.kept.values())):
            blob.upload(self.client, self.call)
        return name

    def _needs_pc(self, e: ClusterError) -> bool:
        """A VAE or an upscaler that does not fit is tiled instead."""
        return self.target.kind not in ("vae", "upscale_model") or e.details.get("feasible") is not False

    def _recover(self, e: ClusterError) -> bool:
        if e.code == "unplaced" and self.target.owned:
            self.target.remember(self.graph)
            self.target.forget()
            return True
        return super()._recover(e)

    def _ask(self, name: str) -> list[torch.Tensor]:
        body = {str(i): given.data for i, given in enumerate(self.graph.inputs) if i not in self.kept}
        metadata = {"graph": self.blob.digest, "kept": json.dumps({i: blob.digest for i, blob in self.kept.items()})}
        if self.bundle is not None:
            body = {i: data for i, data in body.items() if i not in self.bundle.tensors}
            metadata["bundle"] = self.bundle.digest
        return self._post(f"/v1/deployments/{name}/recorded", body, metadata)

    def _read(self, tensors: dict[str, torch.Tensor]) -> list[torch.Tensor]:
        outputs = [tensors.get(str(i), torch.empty(0, dtype=torch.uint8)) for i in range(len(self.graph.outputs))]
        for i, (t, layout) in enumerate(zip(outputs, self.graph.outputs)):
            if t.dtype != torch.uint8 or t.numel() != layout.bytes:
                raise ClusterError(f"output {i} has {t.nbytes} bytes instead of {layout.bytes}", "internal")
        return outputs


class _History:
    """What the forwards of one branch of a run teach about the next one."""

    def __init__(self) -> None:
        self.kept, self.bundled, self.predictor = (
            blobs.KeptInputs(),
            blobs.BundledInputs(),
            Predictor(recording_state.changing_inputs),
        )
        self.has_stepped = False  # a forward has followed Deployment.begin_steps


class _Sampling:
    """A run with several forwards."""

    def __init__(self, run: runs.Run, weights: pack_weights.History):
        self.run, self.weights = run, weights
        self.histories: dict[Hashable, _History] = collections.defaultdict(_History)
        self.first_steps: dict[Hashable, FirstStepPredictor] | None = None  # by branch; set by Deployment.begin_steps

    def find_predictor(self, branch: Hashable) -> Predictor | FirstStepPredictor:
        """Returns the predictor of a branch's next forward."""
        history = self.histories[branch]
        if self.first_steps is None or history.has_stepped:
            return history.predictor
        return self.first_steps.setdefault(branch, FirstStepPredictor(recording_state.changing_inputs))

    def learn(self, branch: Hashable, graph: Graph, prediction: Prediction | None) -> bool:
        """Remembers a branch's recorded graph, and returns whether the prediction was right."""
        history, predictor = self.histories[branch], self.find_predictor(branch)
        if predictor is not history.predictor:
            history.has_stepped = True
            history.predictor.learn(graph, None)
        return predictor.learn(graph, prediction)


class Branch:
    """The backend for one sequence of similar forwards, such as those of the positive condition.

    One thread uses it at a time.
    """

    def __init__(self, parent: Deployment, key: Hashable, stop: threading.Event | None):
        self.parent, self.key, self.stop = parent, key, stop
        self._prediction: Prediction | None = None
        self._ahead: RecordedForward | None = None  # the forward of the prediction

    @contextlib.contextmanager
    def observe(self) -> Iterator[Callable | None]:
        """Surrounds one recorded call. Yields the observer of its events, which sends a predicted forward ahead."""
        sampling = self.parent.sampling
        if sampling is not None:
            self._prediction = sampling.find_predictor(self.key).predict(self._send_ahead)
        try:
            yield self._prediction.observe if self._prediction else None
        finally:
            self._prediction = None
            self._cancel_ahead()

    @contextlib.contextmanager
    def attach(self, active: Recorder) -> Iterator[None]:
        """Surrounds the Python of one recorded call, and lets its recorder find the weights of other packs."""
        parent = self.parent
        history = parent.sampling.weights if parent.sampling else pack_weights.History()
        finder = pack_weights.Finder(
            active, history, parent.matrix_sides, self._upload, lambda: parent.target.drop_graphs(bool)
        )
        active.pack_weights = finder
        reusing = parent.module_cache.attach(active) if parent.sampling else contextlib.nullcontext()
        try:
            with parent.surround(), reusing:
                yield
        finally:
            active.pack_weights = None
            finder.abandon()

    def _upload(self, files: list[blobs.BroughtFile]) -> None:
        """Uploads files of weights. It is cancelled in the same way as a forward."""
        self._cancel_ahead()  # its graph lacks these files
        client, call = self.parent.target.cluster.client(), Call()
        sent = client.threads.submit(
            endpoint_state.waiter.retry, lambda: uploads.send(client, files, call), lambda: client, call
        )
        try:
            for _ in interrupt.until_done([sent]):
                if self.stop is None:
                    comfy.model_management.throw_exception_if_processing_interrupted()
                elif self.stop.is_set():
                    raise Cancelled("cancelled", "canceled")
        except BaseException:
            call.cancel()
            raise

    def _send_ahead(self, graph: Graph) -> None:
        sampling = self.parent.sampling
        if sampling is not None and sampling.find_predictor(self.key).is_reliable:
            self._ahead = self._send(graph, sampling)

    def _cancel_ahead(self) -> None:
        if self._ahead is not None:
            self._ahead.call.cancel()
            self._ahead = None

    def _send(self, graph: Graph, sampling: _Sampling) -> RecordedForward:
        history = sampling.histories[self.key]
        kept = history.kept.choose(graph)
        bundle = history.bundled.choose(graph, kept)
        return RecordedForward(self.parent.target, sampling.run, self.key, graph, kept, bundle)

    def compute(self, graph: Graph) -> list[torch.Tensor]:
        """Returns the bytes of a graph's outputs. It raises NoRoom if the graph fits nowhere."""
        sampling = self.parent.sampling
        if sampling is None:
            with self.parent.session() as session:
                return session.compute(graph)
        prediction, self._prediction = self._prediction, None
        if not sampling.learn(self.key, graph, prediction):
            self._cancel_ahead()
        self.parent.start_with(graph)
        forward, self._ahead = self._ahead or self._send(graph, sampling), None
        return self.wait(forward, self.stop)

    def defer(self, function: Callable, args: tuple[Any, ...], kwargs: dict[str, Any]) -> RecordedCall:
        """Returns a call that its receiver records, sends and waits for."""
        return RecordedCall(self, function, args, kwargs)

    def send(self, graph: Graph) -> RecordedForward:
        """Starts a forward of the running sampling, whose outputs wait returns."""
        assert self.parent.sampling is not None
        self.parent.start_with(graph)
        return self._send(graph, self.parent.sampling)

    def wait(self, forward: RecordedForward, stop: threading.Event | None) -> list[torch.Tensor]:
        """Returns the bytes of a forward's outputs. It raises NoRoom if the graph fits nowhere."""
        try:
            return runs.gather([forward], [forward.future], stop)[0]
        except ClusterError as e:
            is_too_large = e.details.get("feasible") is False or e.code in ("too_large", "out_of_memory")
            if is_too_large or e.code == "bad_request":  # it would spoil the next request for a deployment
                self.parent.target.drop_graphs(lambda blob: blob is forward.blob)
            if is_too_large:
                no_room = NoRoom(str(e), e.code, e.details)
                no_room.needs_local_model, no_room.is_first_step = e.needs_local_model, e.is_first_step
                raise no_room from None
            raise


class Session(Branch):
    """The backend for one run outside a sampling, such as the call of a text encoder or all tiles of an image."""

    def __init__(self, parent: Deployment, run: runs.Run):
        super().__init__(parent, 0, None)
        self.run = run
        self._digests: set[str] = set()  # of the run's graphs

    def expect(self, graph: Graph) -> None:
        """Adds a graph to the next request for a deployment."""
        self._digests.add(graph.digest)
        self.parent.expect(graph)

    def send(self, graph: Graph) -> RecordedForward:
        self._digests.add(graph.digest)
        self.parent.target.drop_earlier_graphs(lambda blob: blob.files != graph.files)
        return RecordedForward(self.parent.target, self.run, self.key, graph, {})

    def compute(self, graph: Graph) -> list[torch.Tensor]:
        try:
            return self.wait(self.send(graph), self.stop)
        except NoRoom:
            if self._digests == {graph.digest}:
                raise
        return self.compute_without_others(graph)

    def compute_without_others(self, graph: Graph) -> list[torch.Tensor]:
        """Computes a graph with a plan that need not hold the run's other graphs."""
        self._digests.clear()
        self.parent.target.drop_graphs(lambda blob: blob.key != graph.digest)
        self.parent.target.forget()
        return self.wait(self.send(graph), self.stop)


class Deployment(Branch):
    """The backend for one part of a workflow, such as "diffusion" or "vae". It is its own first branch."""

    def __init__(self, target: Target, part: str):
        """target gives the cluster, the deployment's name and the loader's settings."""
        super().__init__(self, 0, None)
        self.target = RecordedTarget(target, part)
        self.sampling: _Sampling | None = None
        self.module_cache = ModuleCache()
        self._first_graph = ""  # the digest with which the latest sampling began
        self._has_started = False
        self._setup: object = None  # of the latest call of begin_steps
        self._first_steps: dict[Hashable, FirstStepPredictor] = {}  # for that setup, by branch
        self.surround: Callable[[], Any] = contextlib.nullcontext  # makes a context for the Python of each call
        self.matrix_sides: set[int] = set()  # kept for pack_weights.Finder
        self.next_history: pack_weights.History | None = None  # replaces the default of the next sampling

    def __deepcopy__(self, memo: dict[int, Any]) -> Deployment:
        return self  # a node may copy a VAE before it patches it

    def branch(self, key: Hashable, stop: threading.Event | None = None) -> Branch:
        """Returns a backend for another thread. key is equal in all steps: 0 is positive, 1 is negative.

        With stop, a forward is cancelled by that event instead of by ComfyUI's interrupt.
        """
        return Branch(self, key, stop)

    @contextlib.contextmanager
    def running(self, run: runs.Run, wanted: dict[str, Any] | None = None) -> Iterator[None]:
        """Makes the forwards inside it part of a run, which the caller ends. wanted replaces the loader's settings."""
        run.wanted = wanted or run.wanted
        history, self.next_history = self.next_history or pack_weights.History(moves_layers=True), None
        outer, self.sampling, self._has_started = self.sampling, _Sampling(run, history), False
        try:
            yield
        finally:
            self.sampling = outer
            self.module_cache.end_sampling()
            self.target.end_run(run)

    @contextlib.contextmanager
    def session(self) -> Iterator[Session]:
        """Yields the backend of a new run, and ends that run."""
        target, run = self.target, runs.Run()
        with sharing.yielding_gpu(target):
            try:
                yield Session(self, run)
            finally:
                target.end_run(run)
                summary = "; ".join(filter(None, (run.summary(), run.outcome.describe())))
                log.info("distorch: %s: %s", target.part, summary)
                runs.end(target.cluster, run)

    def begin_steps(self, setup: object) -> None:
        """Marks the start of the running sampling's first step. setup describes its patches and shapes.

        If the previous sampling had an equal setup, the first step is sent ahead too. Otherwise that could load weights
        that are no longer wanted.
        """
        if setup != self._setup:
            self._setup, self._first_steps = setup, {}
        if self.sampling is not None:
            self.sampling.first_steps, self.sampling.weights.is_stepping = self._first_steps, True

    def start_with(self, graph: Graph) -> None:
        """Forgets the previous sampling's graphs if this one begins differently, since its patches may differ."""
        if not self._has_started and graph.digest != self._first_graph:
            self._first_graph = graph.digest
            self.target.drop_earlier_graphs()
        self._has_started = True

    def expect(self, graph: Graph) -> None:
        """Adds a graph to the next request for a deployment, so that its first forward needs no new plan."""
        self.target.remember(graph)
        self.target.forget()

    bring = staticmethod(blobs.bring)
