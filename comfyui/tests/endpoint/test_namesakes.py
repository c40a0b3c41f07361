# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A replaced loader gets this ComfyUI's file from a real cluster that has several files of that name."""

import os
import pathlib
import shutil
import unittest
from unittest import mock

import folder_paths
import test_cluster
import torch

from comfyui import wire
from comfyui.cluster import same
from comfyui.cluster.cluster import Cluster
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError, NeedsLocalModel
from comfyui.nodes import loaders, nodes
from comfyui.split_model.models import mmproj
from comfyui.split_model.recording.headers import File
from comfyui.workers.planning import files


class TwoPCs(test_cluster.Cluster):
    """Each agent has a model folder of its own."""

    def run(self, name, *args):
        own = pathlib.Path(self.models, name)
        own.mkdir()
        return super().run(name, *(str(own) if arg == self.models else arg for arg in args))


def make_vae(first, last=0.0):
    """The last value lies beyond the bytes that an id covers."""
    weight = torch.full((256, 256), first)
    weight[-1, -1] = last
    return wire.pack({"w": weight})


def make_model(change):
    body = bytearray(pathlib.Path(test_cluster.ROOT, "demo", "demo.safetensors").read_bytes())
    body[8 + int.from_bytes(body[:8], "little")] ^= change
    return body


class Namesakes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.pcs = TwoPCs()
        cls.addClassCleanup(cls.pcs.close)

    def setUp(self):
        self.name, self.local = f"{self._testMethodName}.safetensors", pathlib.Path(self.pcs.dir, "ComfyUI")
        self.inputs = {"vae_name": self.name, "compare_files": True}
        self.prompt = {"1": {"class_type": "DistorchLoadVAE", "inputs": self.inputs}}
        self.local.mkdir(exist_ok=True)
        paths = {
            "get_full_path": lambda _, name: str(self.local / name),
            "folder_names_and_paths": {"vae": ([str(self.local)], set())},
        }
        self.enterContext(mock.patch.multiple(folder_paths, create=True, **paths))
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_CONNECTION=self.pcs.line))
        self.enterContext(mock.patch.object(endpoint_state, "cluster", Cluster()))
        self.addCleanup(endpoint_state.cluster.client().close)

    def write(self, pc, body):
        path = pathlib.Path(self.pcs.models, pc, self.name)
        path.write_bytes(body)
        return path

    def use(self, path):
        """Gives ComfyUI a copy of a file, and returns its id."""
        return same.identity(str(shutil.copy(path, self.local)))

    def test_part(self):
        for path in (self.write("a", make_vae(1.0)), self.write("b", make_vae(2.0))):
            own = self.use(path)
            (file,) = loaders.LoadVAE().find_files(self.inputs)
            self.assertEqual((file.id, str(file)), (own, f"vae/{self.name}"))
            self.assertIn(own, loaders.read_revisions(self.prompt)["1"])
            files.check_copies(self.prompt)
        self.assertRaisesRegex(ClusterError, "2 different files", loaders.LoadVAE().find_files, {"vae_name": self.name})

    def test_diffusion_model(self):
        replaced, revisions = {"instead_of": f"diffusion_models/{self.name}"}, set()
        for path in (self.write("a", make_model(1)), self.write("b", make_model(2))):
            own = self.use(path)
            with mock.patch.object(nodes.diffusion, "load_known", wraps=nodes.diffusion.load_known) as load_known:
                nodes.LoadDiffusionModel().load(self.name, "f32", 0.0, "", **replaced)
            entry = load_known.call_args.args[1]
            self.assertEqual((entry["id"], entry["file"]), (own, self.name))
            revisions |= {nodes.LoadDiffusionModel.IS_CHANGED(self.name, **replaced) for _ in range(2)}
        self.assertEqual(len(revisions), 2)

    def test_file_that_the_cluster_lacks_is_refused(self):
        self.write("a", make_vae(3.0))
        (self.local / self.name).write_bytes(make_vae(4.0))
        self.assertRaisesRegex(NeedsLocalModel, "differs from the cluster's", loaders.LoadVAE().find_files, self.inputs)

    def test_namesake_that_appears_later(self):
        own = self.use(self.write("a", make_vae(5.0)))
        loaders.read_revisions(self.prompt)
        with mock.patch.object(endpoint_state.cluster, "check", wraps=endpoint_state.cluster.check) as check:
            loaders.read_revisions(self.prompt)
        check.assert_called_once_with(self.name, "vae")
        self.write("b", make_vae(6.0))
        self.assertRaisesRegex(ClusterError, "2 different files", loaders.read_revisions, self.prompt)
        self.assertIn(own, loaders.read_revisions(self.prompt)["1"])

    def test_change_beyond_the_id_is_noticed(self):
        self.write("b", make_vae(7.0))
        self.use(self.write("a", make_vae(8.0)))
        before = loaders.read_revisions(self.prompt)
        self.use(self.write("a", make_vae(8.0, last=1.0)))
        self.assertNotEqual(loaders.read_revisions(self.prompt), before)

    def test_copies_that_differ_are_not_substituted(self):
        own = self.use(self.write("a", make_vae(10.0)))
        answers = {self.name: {"id": "other"}, own: {"id": own, "warning": f"copies of {own} differ"}}
        with mock.patch.object(endpoint_state.cluster, "check", lambda reference, _: answers[reference]):
            self.assertRaisesRegex(
                NeedsLocalModel, f"copies of {self.name} differ", loaders.LoadVAE().find_files, self.inputs
            )

    def test_files_that_need_their_names(self):
        for loader, name in ((loaders.LoadCLIP, "encoder.gguf"), (loaders.LoadUpscaleModel, "upscaler.safetensors")):
            with mock.patch.object(same, "identify_local", return_value="an id"):
                found = [each.identify_replaced(name, self.inputs) for each in (loader, loaders.LoadVAE)]
            self.assertEqual(found, ["", "an id"])

    def test_half_of_a_pair_is_refused(self):
        self.write("b", make_model(3))
        self.use(self.write("a", make_model(4)))
        self.enterContext(
            mock.patch.object(endpoint_state.cluster, "model", return_value={"pair": {"first": "a", "second": "b"}})
        )
        with self.assertRaisesRegex(RuntimeError, "half of a pair"):
            nodes.LoadDiffusionModel().load(self.name, "f32", 0.0, "", instead_of=f"diffusion_models/{self.name}")

    def test_other_vision_tower_is_refused(self):
        tower = self.local / "qwen-mmproj-F16.gguf"
        tower.write_bytes(make_vae(11.0))
        encoder = File("text_encoders/qwen-Q4_K_M.gguf")
        encoder.header, encoder.vision_tower = {}, mock.Mock(header={"id": same.identity(str(tower))})
        mmproj.compare_with_local(encoder)
        encoder.vision_tower.header["id"] = "other"
        with self.assertRaisesRegex(NeedsLocalModel, "qwen-mmproj-F16.gguf in this ComfyUI differs"):
            loaders.LoadCLIP().build([encoder], {"compare_files": True})
