# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Uploads and downloads of weights, with a real coordinator and two agents whose limits are scaled down."""

import os
import pathlib
import threading
import time
import unittest
from unittest import mock

import comfy.model_management as mm
import torch
from models import test_recorded_cluster
from models.test_recorder import noise

from comfyui import wire
from comfyui.cluster import cluster as clusters
from comfyui.cluster import late
from comfyui.cluster.endpoint import downloads, meter, uploads
from comfyui.errors import ClusterError
from comfyui.split_model import recording
from comfyui.split_model.recording import blobs, deployment

CODES = noise(64, 64).to(torch.float8_e4m3fn)
LARGE = torch.arange(9 << 20, dtype=torch.int32)


def make_files(count, mebibytes, seed):
    return [uploads.WeightFile({"w": torch.tensor(seed + i / 64).expand(mebibytes << 18)}) for i in range(count)]


class Files(unittest.TestCase):
    def test_tensors_of_any_layout_are_streamed_in_bounded_chunks(self):
        x = noise(3, 40, 50)
        tensors = {"a": x.permute(2, 0, 1), "b": x[:1], "c": x[:1, 0, 0], "d": x[:0], "e": x > 0, "f": x.sum()}
        with mock.patch.object(wire, "CHUNK_BYTES", 64):
            self.assertEqual(max(map(len, wire.iterate_data(tensors))), 64)
            got, _ = wire.unpack(wire.pack(tensors))
        for name, t in tensors.items():
            self.assertTrue(torch.equal(got[name], t), name)

    def test_a_model_of_24_gb_is_split_between_its_blocks(self):
        tensors = {
            f"blocks.{i}.mlp.{k}.weight": torch.empty(25_000_000, device="meta") for i in range(60) for k in range(4)
        }
        files = uploads.split(dict(reversed(tensors.items())))
        self.assertEqual([name for file in files for name in file], list(tensors))
        self.assertEqual({len(file) for file in files}, {4, 8})


class Cluster(test_recorded_cluster.Cluster):
    names = "a", "b"

    def run(self, name, *args):
        with mock.patch.dict(os.environ, DISTORCH_UPLOADS_STORAGE="100MiB", DISTORCH_UPLOADS_CLIENT_QUOTA="200MiB"):
            return super().run(name, *args)

    def write_models(self):
        """Agents that start with a file report a disk rate. Plans could then offload instead of using stages."""

    def start(self):
        super().start()
        tensors = {"large": LARGE, "layer.weight": CODES, "layer.weight_scale": torch.tensor(0.3)}
        pathlib.Path(self.models, "held.safetensors").write_bytes(wire.pack(tensors))


class OnCluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.processes = Cluster()
        cls.addClassCleanup(cls.processes.close)
        os.environ["DISTORCH_CONNECTION"] = cls.processes.line
        cls.addClassCleanup(os.environ.pop, "DISTORCH_CONNECTION", None)
        cls.cluster = clusters.Cluster()
        cls.client = cls.cluster.client()
        cls.addClassCleanup(cls.client.close)

    def setUp(self):
        mm.interrupted.clear()

    def list_stored(self, folder="coordinator/patches/kept/weights"):
        return {path.stem for path in pathlib.Path(self.processes.dir, folder).iterdir()}

    def count_sent(self, files):
        with mock.patch.object(self.client, "call", wraps=self.client.call) as call:
            uploads.send(self.client, files)
        return sum("/files/" in c.args[1] for c in call.call_args_list)

    def find_reserve(self, graph, stages):
        """Returns a memory reserve with which a graph needs that many stages, by bisection."""
        recorded = {"part": "diffusion", "graphs": [blobs.GraphBlob(graph).upload(self.client, meter.Call())]}
        low, high = 0, test_recorded_cluster.MEMORY
        while (reserve := (low + high) // 2) > low:
            plan = self.client.send("POST", "/v1/plan", {"recorded": recorded, "reserve": reserve})
            placed = plan["report"]["stages"] if plan["feasible"] else []
            self.assertNotIn("disk", {tier["tier"] for stage in placed for tier in stage["tiers"]})
            if len(placed) == stages:
                return reserve
            low, high = (reserve, high) if plan["feasible"] else (low, reserve)
        self.fail(f"no plan has {stages} stages")

    def assert_computed(self, name, function, tensors, x, stages=1):
        """Uploads tensors, compares function(weights, x) on the cluster and here, and returns the digests."""
        files = [uploads.WeightFile(part) for part in uploads.split(tensors)]
        uploads.send(self.client, files)
        weights = {
            k: recording.weight(f"blob:{f.digest}", k, t.shape, t.dtype) for f in files for k, t in f.tensors.items()
        }
        wanted = {"reserve": self.find_reserve(recording.trace(function, weights, x), stages)} if stages > 1 else {}
        backend = deployment.Deployment(
            clusters.Target(self.cluster, name, {"id": "", "name": name}, wanted), "diffusion"
        )
        for got, want in zip(recording.call(backend, function, weights, x), function(tensors, x), strict=True):
            self.assertTrue(torch.equal(got, want), want.dtype)
        return {f.digest for f in files}

    def test_weights_of_every_dtype_are_read_as_they_are(self):
        tensors = {
            f"{i}.weight": (noise(7, 9).double().abs() * 9.1).to(dtype) for i, dtype in enumerate(wire.FILE_NAMES)
        }
        tensors |= {"layer.weight": CODES, "layer.weight_scale": torch.tensor(0.3), "exact": torch.tensor([2**60 + 1])}

        def add(weights, x):
            return [(w.float() if w.dtype.itemsize == 1 else w) + x for _, w in sorted(weights.items())]

        self.assert_computed("dtypes", add, tensors, torch.tensor([1]))

    def test_each_agent_downloads_only_the_files_of_its_stage(self):
        tensors = {f"blocks.{i}.weight": noise(256, 256, seed=i) / 16 for i in range(70)}

        def chain(weights, x):
            for name in tensors:
                x = x * weights[name][0] + 1
            return [x]

        with mock.patch.object(uploads, "MAX_FILE_BYTES", 1):
            digests = self.assert_computed("chain", chain, tensors, noise(256), stages=2)
        a, b = (self.list_stored(f"{name}/patches/fetched") & digests for name in Cluster.names)
        self.assertTrue(a and b and a.isdisjoint(b) and len(a | b) == 70, (len(a), len(b)))

    def test_files_are_sent_once_despite_restarts(self):
        files, put = make_files(3, 20, seed=1), uploads._Upload._put
        restarts = [False, False, True, False]

        def restart_and_put(*args):
            if restarts.pop():
                self.processes.restart()
            put(*args)

        with (
            mock.patch.object(uploads._Upload, "_put", restart_and_put),
            mock.patch.object(uploads, "PARALLEL_FILES", 1),
        ):
            self.assertEqual(self.count_sent(files), 4)  # the second file is refused once, for its lost reservation
        self.client.forget_blobs([f.digest for f in files])
        with mock.patch.object(meter, "SHOW_SECONDS", 0), self.assertLogs("distorch") as logged:
            self.assertEqual(self.count_sent(make_files(3, 20, seed=1)), 0)
        self.assertIn("62.9 MB were there already", logged.output[-1])

    def test_two_files_travel_at_once_and_a_lost_reservation_cancels_both(self):
        files, put = make_files(2, 1, seed=7), uploads._Upload._put
        both, cancelled = threading.Barrier(2), []

        def put_together(upload, route, file, call):
            both.wait(60)
            if not cancelled and file is files[0]:
                cancelled.append(call.cancelled.wait(60))
            elif not cancelled:
                self.client.call("DELETE", upload.route)
            put(upload, route, file, call)

        with mock.patch.object(uploads._Upload, "_put", put_together):
            uploads.send(self.client, files)
        self.assertEqual(cancelled, [True])
        self.assertLessEqual({f.digest for f in files}, self.list_stored())

    def test_an_upload_that_cannot_fit_changes_nothing(self):
        uploads.send(self.client, make_files(1, 1, seed=2))
        before = self.list_stored()
        for count, code, setting in (
            (11, "no_space", "uploads.storage"),
            (21, "quota_exceeded", "uploads.client_quota"),
        ):
            with self.assertRaisesRegex(ClusterError, setting) as raised:
                uploads.send(self.client, make_files(count, 10, seed=3))
            self.assertEqual((raised.exception.code, self.list_stored()), (code, before))

    def test_an_interrupt_leaves_no_partial_file_and_no_reservation(self):
        before, call, shown = self.list_stored(), meter.Call(), []

        def show(text):
            shown.append(text)
            if text.endswith(": 21 MB of 62.9 MB"):
                mm.interrupted.set()
                call.cancelled.wait(60)

        with mock.patch.multiple(meter, SHOW_SECONDS=0, Call=lambda: call), mock.patch.object(late, "show", show):
            self.assertRaises(mm.InterruptProcessingException, uploads.send, self.client, make_files(1, 60, seed=4))
            with self.client.uploading:
                self.assertEqual(shown[-1], "")
        deadline = time.monotonic() + 30
        while self.list_stored() - before:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)
        self.assertEqual(self.count_sent(make_files(1, 60, seed=5)), 1)

    def test_a_weight_that_changes_after_hashing_is_named(self):
        file = uploads.WeightFile({"proj.weight": torch.zeros(64)})
        digest = file.digest
        file.tensors["proj.weight"] += 1
        self.assertRaisesRegex(uploads.Changed, "proj.weight", uploads.send, self.client, [file])
        self.assertNotIn(digest, self.list_stored())

    def test_download_of_large_and_quantised_tensors(self):
        header = self.client.get("/v1/files/header?folder=diffusion_models&name=held.safetensors")
        entries = {e["name"]: e for e in header["tensors"]}
        self.assertTrue(torch.equal(downloads.read_tensor(self.client, header["id"], entries["large"]), LARGE))
        with mock.patch.object(downloads, "RANGE_BYTES", 6 << 10):
            got = downloads.read_tensor(self.client, header["id"], entries["layer.weight"])
        self.assertTrue(torch.equal(got, CODES.float() * 0.3))
        with self.assertRaisesRegex(ClusterError, "whole blocks within it"):
            self.client.get(f"/v1/files/tensor?id={header['id']}&name=large&first={len(LARGE)}&count=1")
