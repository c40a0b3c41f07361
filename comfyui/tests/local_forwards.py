# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A recorded deployment whose forwards are computed in this process, and which logs when each is sent and collected."""

import concurrent.futures
import types
from unittest import mock

from local_backend import LocalBackend

from comfyui.cluster.client import Call
from comfyui.cluster.cluster import Target
from comfyui.errors import ClusterError
from comfyui.split_model.forwards import replicas, runs
from comfyui.split_model.recording import deployment


class LocalForwards:
    """Stands for a cluster with two replicas until the end of a test."""

    def __init__(self, test, cluster=None):
        self.backend = LocalBackend()
        cluster = cluster or types.SimpleNamespace(last={})
        self.deployment = deployment.Deployment(Target(cluster, "part"), "vae")
        self.sent, self.ended = [], []  # forwards and runs
        self.in_flight = []  # the number of uncollected forwards after each was sent
        self.replicas = 2
        self.is_answered = lambda forward: True
        self.fits = lambda graphs: True  # receives the graphs that a request for a deployment would name
        self._graphs, self._collected, gather = {}, 0, runs.gather

        def count_and_gather(forwards, *args):
            self._collected += len(forwards)
            self._answer(forwards[0])
            return gather(forwards, *args)

        for patch in (
            mock.patch.object(deployment, "RecordedForward", self._send),
            mock.patch.object(runs, "gather", count_and_gather),
            mock.patch.object(runs, "end", lambda cluster, run: self.ended.append(run)),
            mock.patch.object(replicas, "count_ready", lambda target: self.replicas),
            mock.patch("comfyui.cluster.late.Lookout"),
        ):
            patch.start()
            test.addCleanup(patch.stop)

    def _send(self, target, run, branch, graph, kept, bundle=None):
        forward = types.SimpleNamespace(target=target, of=run, graph=graph, client=None, end=None, call=Call())
        forward.blob, forward.future = target.remember(graph), concurrent.futures.Future()
        forward.planned = list(target._graphs)
        forward.call.cancel = lambda: (forward.call.cancelled.set(), self._answer(forward))
        self._graphs[graph.digest] = graph
        self.sent.append(forward)
        self.in_flight.append(len(self.sent) - self._collected)
        return forward

    def _answer(self, forward):
        """Answers as late as possible, so that the graphs of later forwards take part in the placement."""
        if forward.future.done():
            return
        if forward.call.cancelled.is_set():
            forward.future.set_exception(ClusterError("cancelled", "canceled"))
        elif not self.fits([self._graphs[key] for key in forward.target._graphs if key in self._graphs]):
            forward.future.set_exception(ClusterError("it fits on no device", "conflict", {"feasible": False}))
        elif self.is_answered(forward):
            forward.future.set_result(self.backend.compute(forward.graph))
            forward.of.forwards += 1
