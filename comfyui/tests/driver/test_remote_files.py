# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's own loaders list, plan and load the files that only another PC has."""

import asyncio
import json
import os
import pathlib
import tempfile
import types
import unittest
from unittest import mock

import comfy.utils
import execution
import folder_paths
import nodes
import prompts
import torch
from endpoint import test_outage
from models.test_loaders import FakeCluster
from prompts import node, sampler, unchanged

from comfyui.checks import workflow_plan
from comfyui.cluster import connection
from comfyui.cluster.endpoint import outage, remote_files
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.comfy_internals.host import user_settings
from comfyui.errors import ClusterError
from comfyui.executor import loaded_files, missing_files, omitted_files, substitution
from comfyui.executor.driver import menus, remote_loras
from comfyui.nodes import loaders
from comfyui.nodes.nodes import wait_for_files
from comfyui.prompts import graph, moves, planner
from comfyui.prompts.plan import Mode, WorkerKind

ON = {"distorch.useOtherPCs": True, "distorch.route": "automatic"}
AE = "ae.safetensors"


class Laptop(unittest.TestCase):
    """ComfyUI runs on den, whose model folders are empty."""

    def setUp(self):
        super().setUp()
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=str(self.folder), DISTORCH_LOCAL_NODES="den"))
        paths = {kind: ([str(self.folder / kind)], set()) for kind in (*moves.FOLDERS, "unet_gguf", "embeddings")}
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, paths))
        self.time = 0.0
        self.restart()

    def restart(self):
        self.files = remote_files.RemoteFiles(lambda: self.time)
        self.files.load()
        self.enterContext(mock.patch.object(endpoint_state, "remote_files", self.files))

    def refresh(self, *paths, present=("attic", "den"), absent=(), **fields):
        """Has the cluster list paths of the form FOLDER/NAME, which attic has unless fields say otherwise."""
        rows = [dict(zip(("folder", "name"), path.split("/", 1)), **fields or {"holders": ["attic"]}) for path in paths]
        pcs = {"nodes": [{"name": name} for name in present], "absent": [{"name": name} for name in absent]}
        answers = {"/v1/nodes": pcs, "/v1/files": {"files": rows}}
        self.files.refresh(types.SimpleNamespace(get=lambda path, _: answers[path]))

    def write_local(self, path):
        file = self.folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"")
        return file

    def make_catalog(self):
        host = moves.Host(find_holders=self.files.watch_holders)
        return types.SimpleNamespace(**{**vars(prompts.CATALOG), "describe_host": lambda: host})

    def plan(self, prompt, mode=Mode.OTHER_PCS):
        return planner.make_plan(prompt, ["save"], self.make_catalog(), mode)


class Lists(Laptop):
    def test_a_file_is_remembered_while_its_pc_is_off(self):
        self.refresh(f"vae/{AE}")
        for _ in range(3):
            self.time += 1e6
            self.refresh(present=["den"], absent=["attic"])
        self.restart()
        self.assertEqual(self.files.find_holders("vae", AE), ("attic",))

    def test_it_is_forgotten_once_its_pc_has_settled_without_it_or_was_removed(self):
        for present in (["attic", "den"], ["den"]):
            self.refresh(f"vae/{AE}")
            self.refresh(present=present)
            self.assertEqual(self.files.list_names("vae"), [AE])
            self.time += outage.SETTLE_SECONDS
            self.refresh(present=present)
            self.restart()
            self.assertEqual(self.files.list_names("vae"), [])

    def test_only_other_pcs_count(self):
        for holders, expected in ((["den"], ()), ([], ()), (["attic"], ("attic",))):
            self.refresh(f"vae/{AE}", holders=holders)
            self.assertEqual(self.files.find_holders("vae", AE), expected)

    def test_a_local_file_of_the_same_kind_wins(self):
        self.refresh(f"vae/sub/{AE}", "diffusion_models/a.gguf")
        self.write_local(f"loras/sub/{AE}")
        self.assertEqual(self.files.find_holders("vae", f"sub\\{AE}"), ("attic",))
        self.write_local(f"vae/sub/{AE}")
        self.write_local("unet_gguf/a.gguf")
        self.assertEqual(self.files.find_holders("vae", f"sub\\{AE}"), ())
        self.assertEqual(self.files.find_holders("diffusion_models", "a.gguf"), ())

    def test_unsafe_names_are_dropped_from_the_cluster_and_from_the_stored_list(self):
        stems = ["<b>a</b>", 'a"b', "../a", "a/../b", "a/.. /b", "./a", "/a", "a//b", "C:/a", "C:a", "a\\b", "a\nb"]
        stems += ["a\0b", "a\u202eb", "a\ud800", "a" * 250, "é" * 125, "distorch_demo"]
        good = ["it's 50% & more.gguf", "日本\u3000語/a..b.safetensors"]
        names = [*(f"{stem}.safetensors" for stem in stems), "a.ckpt", *good]
        self.refresh(*(f"vae/{name}" for name in names), f"custom_nodes/{AE}")
        self.assertEqual((self.files.list_names("vae"), self.files.list_names("custom_nodes")), (good, []))
        rows = [*(["vae", name, ["attic"]] for name in [*names, 7]), ["vae", AE, ["<i>"]], ["vae", AE, "attic"]]
        (self.folder / remote_files.FILE.name).write_text(json.dumps({"version": 1, "files": rows}))
        self.restart()
        self.assertEqual(self.files.list_names("vae"), good)

    def test_too_many_loras_displace_no_model(self):
        with mock.patch.object(remote_files, "MAX_FILES", 3):
            self.refresh(*(f"loras/{number}.sft" for number in range(9)), f"vae/{AE}")
        self.assertEqual((self.files.list_names("vae"), len(self.files.list_names("loras"))), ([AE], 2))

    def test_a_damaged_list_is_ignored(self):
        for content in (b"", b"\xff", b"[]", b"[" * 100_000, b'{"version": 1, "files": [[1]]}'):
            (self.folder / remote_files.FILE.name).write_bytes(content)
            with self.assertLogs("distorch", "WARNING"):
                self.restart()
            self.assertEqual(self.files.list_names("vae"), [])


def make_loader(**inputs):
    declared = {"required": inputs}
    return type("Loader", (), {"FUNCTION": "load", "INPUT_TYPES": classmethod(lambda cls: declared)})


class Menus(Laptop):
    def setUp(self):
        super().setUp()
        self.settings = self.enterContext(mock.patch.object(user_settings, "read", return_value=ON))
        self.enterContext(mock.patch.object(connection, "given", return_value=True))
        without_client = mock.Mock(["own_gpu_names"], own_gpu_names=frozenset())  # No menu may ask the cluster.
        self.enterContext(mock.patch.object(endpoint_state, "cluster", without_client))
        kinds = ("diffusion_models", "text_encoders", "upscale_models", "loras")
        self.refresh(*(f"{kind}/{name}" for kind in kinds for name in ("a.gguf", "b.sft", "sub/c.sft")))

    def extend(self, name, cls):
        with mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", {name: cls}):
            menus.Menus(lambda: None).extend_loaders()
        return cls

    def test_each_loader_lists_its_formats_after_its_own_files(self):
        plain = ["z.sft", "b.sft", "sub/c.sft"]
        for name, key, expected in (
            ("UNETLoader", "unet_name", plain),
            ("LoraLoader", "lora_name", plain),
            ("ClipLoaderGGUF", "clip_name", plain),
            ("UnetLoaderGGUFDisTorch2MultiGPU", "unet_name", ["z.sft", "a.gguf"]),
            ("DualCLIPLoaderGGUF", "clip_name2", ["z.sft", "a.gguf", "b.sft", "sub/c.sft"]),
            ("OtherHasher", "unet_name", ["z.sft"]),
        ):
            with self.subTest(name), mock.patch.object(os, "sep", "/"):
                cls = self.extend(name, make_loader(**{key: (["z.sft"], {"tooltip": "t"})}, type=(["flux"],)))
                declared = cls.INPUT_TYPES()["required"]
                self.assertEqual(declared, {key: (expected, {"tooltip": "t"}), "type": (["flux"],)})
        self.assertEqual(folder_paths.get_filename_list("diffusion_models"), [])

    def test_windows_lists_backslashes_once(self):
        for own in ([], ["b.sft", "sub\\c.sft"]):
            cls = self.extend("UNETLoader", make_loader(unet_name=("COMBO", {"options": own})))
            with mock.patch.object(menus, "os", types.SimpleNamespace(sep="\\")):
                self.assertEqual(cls.INPUT_TYPES()["required"]["unet_name"][1]["options"], ["b.sft", "sub\\c.sft"])

    def test_a_schema_is_extended(self):
        def define_schema(cls):
            return types.SimpleNamespace(inputs=[types.SimpleNamespace(id="model_name", options=[])])

        cls = self.extend("UpscaleModelLoader", type("Loader", (), {"define_schema": classmethod(define_schema)}))
        self.assertIn("b.sft", cls.define_schema().inputs[0].options)

    def test_subclasses_and_setups_with_the_switch_off_keep_their_menus(self):
        cls = self.extend("UNETLoader", make_loader(unet_name=([],)))
        self.assertIn("b.sft", cls.INPUT_TYPES()["required"]["unet_name"][0])
        self.assertEqual(type("Other", (cls,), {}).INPUT_TYPES()["required"]["unet_name"], ([],))
        self.settings.return_value = {**ON, "distorch.useOtherPCs": False}
        self.assertEqual(cls.INPUT_TYPES()["required"]["unet_name"], ([],))

    def test_every_replaceable_loader_has_the_folders_of_its_replacement(self):
        table = json.loads(pathlib.Path(moves.TABLE_FILE).read_text())["loaders"]
        for name, entry in table.items():
            if entry["to"] in loaders.NODES:
                first = next(iter(moves.find_folders(name).values()))
                self.assertEqual(first, loaders.NODES[entry["to"]][0].FOLDER, name)
            self.assertEqual(list(moves.find_folders(name)), list(entry["files"]) if entry["to"] else [])


class Plans(Laptop):
    def explain(self, prompt, loader="vae", mode=Mode.OTHER_PCS):
        """Returns the error of one of ComfyUI's own loaders."""
        item = types.SimpleNamespace(prompt=prompt, plan=self.plan(prompt, mode))
        cls = make_loader()
        inputs = {name: [value] for name, value in prompt[loader]["inputs"].items()}
        with mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", {prompt[loader]["class_type"]: cls}):
            replaced = cls()
            replaced.load = print
            missing_files.check(replaced, inputs, None)
            with self.assertRaises(FileNotFoundError) as caught:
                missing_files.check(cls(), inputs, types.SimpleNamespace(item=item, fallback_reason=""))
        return str(caught.exception)

    def test_only_the_missing_files_are_remote(self):
        self.refresh(f"vae/sub/{AE}", "text_encoders/large_t5.safetensors")
        self.write_local("text_encoders/large_t5.safetensors")
        plan = self.plan(unchanged(vae=node("VAELoader", vae_name=f"sub\\{AE}")))
        self.assertEqual((plan.remote_files, set(plan.movable)), ({f"sub\\{AE}": ("attic",)}, {"model", "clip", "vae"}))
        self.assertEqual(str(plan.jobs[WorkerKind.LOCAL]), f"sub\\{AE} is only on attic")
        self.assertEqual(plan.split.moves["vae"].node["inputs"]["vae_name"], f"sub/{AE}")

    def test_a_check_needs_comfyuis_own_image(self):
        self.refresh(f"vae/{AE}")
        with self.assertRaisesRegex(ClusterError, f"{AE} is only on attic, so ComfyUI cannot run this workflow alone"):
            workflow_plan.choose_repetition(unchanged(), ["save"], self.make_catalog())

    def test_a_remote_lora_prevents_only_direct_jobs(self):
        self.refresh("loras/a.sft")
        lora = node("LoraLoader", model=["model", 0], lora_name="a.sft")
        plan = self.plan(unchanged(lora=lora, sampler=sampler(model=["lora", 0])))
        self.assertEqual((plan.remote_files, str(plan.jobs[WorkerKind.LOCAL])), ({}, "a.sft is only on attic"))

    def test_a_remote_lora_in_a_disabled_branch_prevents_no_job(self):
        self.refresh("loras/a.sft")
        lora = node("LoraLoader", model=["model", 0], lora_name="a.sft")
        switch = node("ComfySwitchNode", switch=False, on_true=["lora", 0], on_false=["model", 0])
        plan = self.plan(unchanged(lora=lora, switch=switch, sampler=sampler(model=["switch", 0])))
        self.assertIn("sampler", plan.jobs[WorkerKind.LOCAL].targets)

    def test_a_node_outside_the_job_gets_the_clusters_model(self):
        self.refresh(f"vae/{AE}")
        preview = node("VAEDecode", vae=["vae", 0])
        prompt = unchanged(preview=preview, save=node("Save", images=["decode", 0], more=["preview", 0]))
        plan = self.plan(prompt)
        placement = substitution.Placement("attic", (), plan.split.nodes)
        result = substitution.substitute(prompt, plan, placement, (), 0).nodes
        needed = {result[name]["class_type"] for name in graph.ancestors(result, ["save"])}
        self.assertEqual(needed & {"VAELoader", "DistorchLoadVAE"}, {"DistorchLoadVAE"})

    def test_a_file_that_appears_or_vanishes_outdates_the_plans(self):
        file = self.folder / "vae" / AE
        changes = (lambda: self.refresh(f"vae/{AE}"), lambda: self.write_local(f"vae/{AE}"), file.unlink)
        for change in changes:
            on_change = mock.Mock()
            before = self.plan(unchanged())
            self.files.report_changes(on_change)
            on_change.assert_not_called()
            change()
            self.files.report_changes(on_change)
            self.files.report_changes(on_change)
            on_change.assert_called_once_with()
            self.assertNotEqual(self.plan(unchanged()).key, before.key)

    def test_a_deleted_file_is_replaced_by_the_other_pcs(self):
        self.refresh(f"vae/{AE}")
        file = self.write_local(f"vae/{AE}")
        loaded = loaded_files.LoadedFiles()
        loaded.record(unchanged()["vae"], {"vae_name": [AE]})
        file.unlink()
        replaced, unreadable = loaded.find_changes(unchanged())
        self.assertEqual(([reference.name for reference in replaced], unreadable), ([AE], []))

    def test_the_error_names_the_file_the_pc_and_the_reason(self):
        self.refresh(f"vae/{AE}", "diffusion_models/large.safetensors")
        pickle = unchanged(model=node("UNETLoader", unet_name="large.ckpt"))
        self.assertRegex(self.explain(pickle), f"^{AE} is only on attic, .*large.ckpt, which is no .*models/vae$")
        self.assertIn("is off", self.explain(unchanged(), mode=Mode.EXPLICIT))
        self.assertIn("needs distorch's loader too", self.explain(prompts.prompt(vae=unchanged()["vae"])))
        rounded = unchanged(
            model=node("UNETLoader", unet_name="large.safetensors", weight_dtype="fp8_e4m3fn"),
            lora=node("LoraLoader", model=["model", 0]),
            sampler=sampler(model=["lora", 0]),
        )
        self.assertIn("(UNETLoader) stores its weights in fp8", self.explain(rounded, "model"))


class Omissions(Laptop):
    """The prompt's VAE is only on attic."""

    def setUp(self):
        super().setUp()
        self.refresh(f"vae/{AE}", "loras/sub/style.safetensors")

    def describe(self, name, returns=("MODEL",), pack="custom_nodes.pack", **inputs):
        cls = type("Node", (), {"RETURN_TYPES": returns, "RELATIVE_PYTHON_MODULE": pack})
        with mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", {name: cls}):
            return omitted_files.describe_omission(cls, {key: [value] for key, value in inputs.items()}, unchanged())

    def encode(self, text):
        return self.describe("CLIPTextEncode", ("CONDITIONING",), "nodes", clip=object(), text=text)

    def test_an_embedding_must_be_local_under_its_exact_name(self):
        self.write_local("embeddings/face2.pt")
        self.assertRegex(
            self.encode("a (embedding:face:1.2)"), "^face is not on this PC, .* attic, .* models/embeddings,"
        )
        self.write_local("embeddings/people/face.pt")
        for text in ("a (embedding:face:1.2)", "embedding:people/face.pt, a", "embedding:face<b>", "embedding: face"):
            self.assertEqual(self.encode(text), "", text)
        self.write_local("embeddings/style(v2).safetensors")
        self.assertEqual(self.encode(r"(embedding:style\(v2\):1.1)"), "")
        self.assertIn("pets/face is not on this PC", self.encode("embedding:pets/face"))
        self.assertIn("hand is not on this PC", self.encode("embedding: hand"))

    def test_a_name_that_differs_only_in_case_is_refused(self):
        for form in ("Sub\\Style.safetensors", "<lora:STYLE:1>"):
            self.assertIn("but sub/style.safetensors is on attic", self.describe("Stack", value=form))

    def test_a_prompt_with_local_models_omits_an_embedding_as_comfyui_alone_does(self):
        self.write_local(f"vae/{AE}")
        self.assertEqual(self.encode("embedding:face"), "")

    def test_each_form_of_another_pcs_lora_is_refused_until_it_is_copied(self):
        forms = [
            {"on": True, "lora": "sub\\style.safetensors"},
            [("sub/style.safetensors", 1, 1)],
            "a <lora:style:0.5>",
        ]
        for form in forms:
            self.assertRegex(self.describe("Stack", value=form), "style.* is only on attic, and Stack .* models/loras,")
        self.write_local("loras/sub/style.safetensors")
        for form in forms:
            self.assertEqual(self.describe("Stack", value=form), "")

    def test_a_local_file_of_another_kind_hides_no_file(self):
        file = "sub/style.safetensors"
        self.write_local(f"embeddings/{file}")
        for name in ("Power Lora Loader", "Stack"):
            error = self.describe(name, value={"on": True, "lora": file})
            self.assertRegex(error, f"^{file} in models/loras is only on attic, .* in models/embeddings. Copy")
        self.refresh(f"vae/{file}")
        self.write_local(f"loras/{file}")
        self.assertEqual(self.describe("Power Lora Loader", value={"on": True, "lora": file}), "")

    def test_a_pickle_counts_only_as_a_lora(self):
        self.assertIn("old.pt is not on this PC", self.describe("Power Lora Loader", lora={"lora": "old.pt"}))
        self.assertEqual(self.describe("Interpolate", ("IMAGE",), model=object(), ckpt_name="rife47.pth"), "")

    def test_names_without_an_effect_are_accepted(self):
        file = "sub/style.safetensors"
        self.assertEqual(self.describe("Stack", value={"on": False, "lora": file}), "")
        self.assertEqual(self.describe("Stack", value="on_no_pc.safetensors <lora:on_no_pc:1>"), "")
        self.assertEqual(self.describe("Saver", (), images=torch.zeros(1), model_name=file, text="embedding:face"), "")
        self.assertEqual(self.encode("<lora:style:1>"), "")
        self.assertEqual(self.describe("Context", model=object(), vae_name=AE), "")
        for loader in ("LoraLoader", "DistorchLoadLoRA"):
            self.assertEqual(self.describe(loader, lora_name=file), "")


class LoRAs(Laptop):
    def test_only_comfyuis_lora_loaders_download_a_file(self):
        tensors = {"up": torch.randn(8, 4), "alpha": torch.tensor(2.0)}
        self.enterContext(mock.patch.object(endpoint_state, "cluster", FakeCluster(tensors, metadata={"a": "b"})))
        self.refresh("loras/a.safetensors")

        async def load(prompt_id, unique_id, obj, inputs):
            path = folder_paths.get_full_path_or_raise("loras", inputs["lora_name"][0])
            return comfy.utils.load_torch_file(path, safe_load=True, return_metadata=True)

        self.enterContext(mock.patch.object(execution, "get_output_data", load))
        remote_loras.install()
        inputs = {"lora_name": ["a.safetensors"]}
        with mock.patch("comfy.model_management.free_bytes", 100), self.assertRaisesRegex(RuntimeError, "free RAM"):
            asyncio.run(execution.get_output_data("", "1", nodes.LoraLoaderModelOnly(), inputs))
        self.enterContext(mock.patch("comfy.model_management.free_bytes", 1 << 20))
        loaded, metadata = asyncio.run(execution.get_output_data("", "1", nodes.LoraLoaderModelOnly(), inputs))
        torch.testing.assert_close(loaded, tensors, rtol=0, atol=0)
        self.assertEqual(metadata, {"a": "b"})
        with self.assertRaises(FileNotFoundError):
            asyncio.run(execution.get_output_data("", "1", object(), inputs))


class Outages(Laptop):
    def setUp(self):
        super().setUp()
        self.waiting = test_outage.Waiting()  # A subclass would repeat its tests.
        self.addCleanup(self.waiting.doCleanups)
        self.waiting.setUp()

    def load_vae(self):
        if self.waiting.now < 60:
            raise ClusterError("the cluster has no such file", "not_found")
        return "loaded"

    def test_a_loader_waits_for_its_pc_however_long_that_has_been_off(self):
        self.refresh(f"vae/{AE}")
        listed = {"nodes": [{"name": "den"}], "absent": [test_outage.absent("shed"), test_outage.absent(seconds=1e6)]}
        self.enterContext(mock.patch.object(outage.Waiter, "_list_nodes", return_value=listed))
        self.assertRaises(ClusterError, wait_for_files, self.load_vae, ["mistyped.safetensors"])
        self.assertEqual(wait_for_files(self.load_vae, [AE]), "loaded")
        self.assertRegex(self.waiting.texts[0], f"^Waiting for attic, for up to 30 min: {AE} is only on attic: ")
