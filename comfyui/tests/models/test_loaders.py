# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Loading from headers, and the loader nodes of a workflow's parts. tests/real/classes has ComfyUI's real models."""

from __future__ import annotations

import base64
import json
import math
import pathlib
import tempfile
import threading
import unittest
import urllib.parse
from unittest import mock

import comfy.model_management
import comfy.utils
import torch
from local_backend import LocalBackend

from comfyui import wire
from comfyui.cluster.cluster import Listing
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError, NeedsLocalModel
from comfyui.nodes import loaders
from comfyui.split_model import recording
from comfyui.split_model.models import mmproj
from comfyui.split_model.recording import deployment, encoder_dtypes, loading

WIDTH = 256  # a square weight of this width is not allocated


class FakeCluster:
    """Serves the routes of one file in every folder. stored overrides the dtypes that its header reports."""

    def __init__(self, tensors, stored=None, **header):
        self.tensors, self.stored, self.header = tensors, stored or {}, {"id": "id1", "name": "a.safetensors", **header}
        self.downloads, self.kind = [], "cpu"

    def client(self):
        return self

    def check(self, file, folder=""):
        return {"id": self.header["id"], "revision": "first", "warning": ""}

    def has_checked(self, names):
        return False

    def listing(self):
        return Listing(files=[{"name": "a.safetensors", "folder": "vae"}])

    def get(self, path, timeout=0):
        route, _, query = path.partition("?")
        if route != "/v1/files/header":
            return {"nodes": [{"devices": [{"kind": self.kind, "memory": 1 << 30}]}]}
        if (name := urllib.parse.parse_qs(query)["name"][0]) != self.header["name"]:
            raise ClusterError(f"the cluster has no file {name}", "not_found")
        return {**self.header, "tensors": [self.describe(name, t) for name, t in self.tensors.items()]}

    def describe(self, name, t):
        small = {"data": base64.b64encode(t.numpy().tobytes()).decode()} if t.numel() <= 16 else {}
        return {"name": name, "dtype": self.stored.get(name, wire.NAMES[t.dtype]), "shape": list(t.shape), **small}

    def call(self, method, path, **kwargs):
        self.downloads.append(urllib.parse.parse_qs(path.partition("?")[2])["name"][0])
        return bytearray(self.tensors[self.downloads[-1]].numpy().tobytes())


def read(cluster, dtype=None):
    with loading.loading(cluster, dtype):
        return comfy.utils.load_torch_file(loading.path(cluster, "vae", "a.safetensors"), return_metadata=True)


class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.absent = (torch.nn.Linear(WIDTH, WIDTH, dtype=torch.bfloat16) for _ in range(3))
        self.second.weight = self.first.weight
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("table", torch.arange(4096.0))


class PickledControlNets(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.path, self.free_ram = pathlib.Path(folder.name, "tile.pth"), mock.Mock(return_value=2 << 30)
        self.path.write_bytes(b"1")
        paths = mock.Mock(
            get_full_path=lambda *_: str(self.path), get_filename_list=lambda _: ["tile.pth", "b.safetensors"]
        )
        for patcher in (
            mock.patch.object(endpoint_state, "cluster", FakeCluster({})),
            mock.patch.object(loaders, "folder_paths", paths),
            mock.patch.object(comfy.utils, "load_torch_file", return_value={"w": torch.ones(8, 8)}),
            mock.patch.object(comfy.model_management, "get_free_memory", self.free_ram),
        ):
            patcher.start()
            self.addCleanup(patcher.stop)

    def find(self, name):
        return loaders.LoadControlNet().find_files({"control_net_name": name, "compare_files": True})[0]

    def test_only_pickle_files_are_uploaded(self):
        self.assertEqual(loaders.LoadControlNet.menu()[0], ["tile.pth"])
        self.assertTrue(recording.is_remote(self.find("tile.pth").tensors["w"]))
        self.assertRaisesRegex(ClusterError, "has no file", self.find, "b.safetensors")

    def test_replaced_file_has_another_revision(self):
        before = loaders.LoadControlNet.revision("tile.pth")
        self.path.write_bytes(b"22")
        self.assertNotEqual(loaders.LoadControlNet.revision("tile.pth"), before)

    def test_file_is_not_read_with_too_little_ram(self):
        self.free_ram.return_value = 1 << 30
        self.assertRaisesRegex(NeedsLocalModel, "tile.pth needs .* of free RAM", self.find, "tile.pth")
        comfy.utils.load_torch_file.assert_not_called()


class Loading(unittest.TestCase):
    def test_only_weights_stay_on_the_cluster(self):
        tokeniser = torch.arange(100, dtype=torch.uint8)
        tensors = {"w": torch.ones(8, 8), "q": torch.ones(8, 8), "q.comfy_quant": tokeniser, "scale": torch.tensor(2.0)}
        metadata = {"config": "{}", "_quantization_metadata": "{}"}
        cluster = FakeCluster({**tensors, "spiece_model": tokeniser}, {"q": "F8_E4M3"}, metadata=metadata)
        found, metadata = read(cluster, torch.float16)
        remote = {name: t.dtype for name, t in found.items() if recording.is_remote(t)}
        self.assertEqual(remote, {"w": torch.float32, "q": torch.float16})
        self.assertEqual((found["scale"].item(), found["spiece_model"].tolist()), (2.0, tokeniser.tolist()))
        self.assertEqual((len(found), metadata, cluster.downloads), (4, {"config": "{}"}, ["spiece_model"]))

    def test_modules_get_weights_without_memory(self):
        file = {"first.weight": torch.randn(WIDTH, WIDTH), "mean": torch.ones(WIDTH)}
        cluster = FakeCluster(file)
        with loading.loading(cluster):
            module = Tied()
            self.assertTrue(module.first.weight.is_meta)
            module.load_state_dict(read(cluster)[0], strict=False)
        self.assertIs(module.second.weight, module.first.weight)
        self.assertEqual(module.absent.weight.untyped_storage().nbytes(), 2)
        self.assertEqual(module.table[-1].item(), 4095)
        backend = LocalBackend({"id1": file})
        made = recording.call(backend, lambda: module.first.weight + 0)
        self.assertTrue(torch.equal(made, file["first.weight"].bfloat16()))
        self.assertNotIn("to.dtype", str(backend.graphs[0].text), "the cast belongs to the declaration")

    def test_an_fp8_encoder_is_dequantised_in_one_pass(self):
        file = {f"{i}.weight": torch.ones(WIDTH, WIDTH).half() for i in range(3)}
        cluster = FakeCluster(file, {"0.weight": "F8_E4M3", "1.weight": "F8_E4M3"})
        with loading.loading(cluster):
            linears = [torch.nn.Linear(WIDTH, WIDTH, bias=False, dtype=torch.float16) for _ in range(2)]
            encoder = torch.nn.Sequential(torch.nn.Embedding(WIDTH, WIDTH, dtype=torch.float16), *linears)
            encoder.load_state_dict(read(cluster)[0])
        for layer in encoder:
            layer.comfy_cast_weights = True
        with (
            mock.patch.object(endpoint_state, "cluster", cluster),
            mock.patch.object(loaders.LoadCLIP, "connect") as connect,
        ):
            loaders.LoadCLIP().attach(
                mock.Mock(cond_stage_model=encoder), [loading.path(cluster, "vae", "a.safetensors")], {}
            )
        self.assertEqual([layer.weight.dtype for layer in encoder], [torch.float16, torch.float32, torch.float16])
        graph = recording.trace(lambda: torch.nn.functional.linear(torch.ones(2, WIDTH), encoder[1].weight.float()))
        self.assertNotIn("_to_copy", str(graph.text))
        self.assertEqual(connect.call_args.args[1].target.wanted["kernels"], "dequantise=fastest")

    def test_other_threads_are_not_affected(self):
        built = []
        with loading.loading(FakeCluster({})):
            thread = threading.Thread(target=lambda: built.append(Tied()))
            thread.start()
            thread.join()
        self.assertFalse(built[0].first.weight.is_meta or Tied().first.weight.is_meta)

    def test_gguf_names(self):
        def gguf(architecture, *names):
            tensors = {name: torch.ones(8, 8) for name in ("token_embd.weight", *names)}
            return FakeCluster(tensors, format="gguf", metadata={"general.architecture": architecture})

        self.assertEqual(
            list(read(gguf("t5encoder", "enc.blk.12.ffn_up.weight"))[0]),
            ["shared.weight", "encoder.block.12.layer.1.DenseReluDense.wi_1.weight"],
        )
        self.assertIn("model.layers.3.self_attn.q_norm.weight", read(gguf("qwen3", "blk.3.attn_q_norm.weight"))[0])
        with self.assertRaisesRegex(ClusterError, "architecture gemma3.*use its safetensors file"):
            read(gguf("gemma3"))

    def test_the_mmproj_file_is_beside_its_encoder(self):
        names = [
            "Qwen-7B-mmproj-BF16.gguf",
            "Qwen-7B-tuned-mmproj.gguf",
            "vl/mmproj-qwen-7b-f16.gguf",
            "x/mmproj-F16.gguf",
        ]
        for encoder, expected in {
            "Qwen-7B-UD-Q4_K_XL.gguf": names[0],
            "vl/Qwen-7B.Q8_0.gguf": names[2],
            "x/Qwen-7B.gguf": None,
        }.items():
            self.assertEqual(mmproj.choose(encoder, names), expected)

    def test_a_quantised_encoder_with_float32_norms_has_16_bits(self):
        for stored, dtype, expected in (
            ("Q8_0", None, torch.float16),
            ("BF16", None, torch.bfloat16),
            ("Q8_0", torch.bfloat16, torch.bfloat16),
            ("F8_E4M3", torch.bfloat16, torch.bfloat16),
        ):
            cluster = FakeCluster(
                {"weight": torch.ones(WIDTH, WIDTH), "bias": torch.ones(WIDTH)}, {"weight": stored}, format="gguf"
            )
            with loading.loading(cluster):
                layer = torch.nn.Linear(WIDTH, WIDTH)
                layer.load_state_dict(read(cluster)[0])
            layer.comfy_cast_weights = True
            encoder_dtypes.declare(layer, [loading.path(cluster, "vae", "a.safetensors")], dtype)
            self.assertEqual((layer.weight.dtype, layer.bias.dtype), (expected, torch.float32))

    def test_gguf_blocks_that_cross_rows(self):
        tensors = {"kernel": torch.randn(8, 32, 3, 3), "narrow": torch.randn(4, 320), "whole": torch.randn(4, 320)}
        found = read(
            FakeCluster(tensors, {"kernel": "Q8_0", "narrow": "Q4_K", "whole": "Q8_0"}, format="gguf"), torch.float32
        )[0]
        backend = LocalBackend({"id1": tensors})
        made = recording.call(backend, lambda: {name: t + 0 for name, t in found.items()})
        self.assertTrue(all(torch.equal(made[name], t) for name, t in tensors.items()))
        declared = {name: shape for _, name, _, shape in json.loads(backend.graphs[0].text)["weights"]}
        self.assertEqual(declared, {"kernel": [2304], "narrow": [1280], "whole": [4, 320]})


class Nodes(unittest.TestCase):
    def setUp(self):
        self.file = {"weight": torch.randn(WIDTH, WIDTH), "bias": torch.randn(WIDTH)}
        self.cluster = FakeCluster(self.file)
        for patch in (
            mock.patch.object(endpoint_state, "cluster", self.cluster),
            mock.patch("comfyui.split_model.forwards.runs.end"),
        ):
            patch.start()
            self.addCleanup(patch.stop)

    def load(self, **inputs):
        return loaders.LoadVAE().load(**{"vae_name": "a.safetensors", **inputs})[0]

    def test_vae_is_computed_by_its_deployment(self):
        vae, x, seen = self.load(virtual_vram_gb=1.0), torch.randn(2, WIDTH), []

        def compute(own, graph):
            seen.append((own.parent.target.name, own.parent.target.wanted))
            return LocalBackend({"id1": self.file}).compute(graph)

        with mock.patch.object(deployment.Session, "compute", compute):
            self.assertTrue(torch.equal(vae.decode(x), torch.nn.functional.linear(x, *self.file.values())))
        self.assertEqual(seen, [("comfyui-vae-a", {"virtual_vram": 1 << 30})])
        self.assertEqual(vae.patcher.clone().model_size(), 1)

    def test_vae_that_fits_nowhere_is_out_of_memory(self):
        with mock.patch.object(deployment.Session, "compute", side_effect=deployment.NoRoom("it fits nowhere")):
            with self.assertRaisesRegex(comfy.model_management.OOM_EXCEPTION, "it fits nowhere"):
                self.load().decode(torch.ones(WIDTH))

    def test_dtype_follows_the_cluster_and_the_input(self):
        cases = [("cpu", "default", torch.float32), ("cuda", "default", torch.bfloat16), ("cuda", "f32", torch.float32)]
        for self.cluster.kind, dtype, expected in cases:
            self.assertEqual(self.load(dtype=dtype).first_stage_model.weight.dtype, expected)

    def test_replaced_and_missing_files(self):
        before = loaders.LoadVAE.IS_CHANGED(vae_name="a.safetensors")
        self.assertEqual(before, loaders.LoadVAE.IS_CHANGED(vae_name="a.safetensors"))
        self.cluster.header["id"] = "id2"
        self.assertNotEqual(before, loaders.LoadVAE.IS_CHANGED(vae_name="a.safetensors"))
        self.assertTrue(math.isnan(loaders.LoadVAE.IS_CHANGED(vae_name="b.safetensors")))
        messages = {
            "b.safetensors": "no file b.safetensors",
            loaders.NO_FILES: "into a vae folder",
            "pixel_space": "ComfyUI's Load VAE",
        }
        for name, message in messages.items():
            with self.assertRaisesRegex(RuntimeError, message):
                self.load(vae_name=name)

    def test_menus(self):
        self.assertEqual(loaders.LoadVAE.INPUT_TYPES()["required"]["vae_name"][0], ["a.safetensors"])
        clip = loaders.LoadCLIP.INPUT_TYPES()["optional"]
        self.assertEqual((clip["clip_name1"][0], clip["clip_name4"][0]), ([loaders.NO_FILES], [loaders.NO_FILE]))
        self.assertEqual(clip["type"][0], ["stable_diffusion", "sd3", "wan", "sdxl", "flux"])
        given = {"clip_name": "a", "clip_name2": loaders.NO_FILE, "clip_name3": "c"}
        self.assertEqual(loaders.LoadCLIP.file_names(given), ["a", "c"])
