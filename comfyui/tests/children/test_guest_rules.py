# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a guest child accepts from another PC, and how a job is divided between the two PCs."""

import collections
import contextlib
import copy
import dataclasses
import io
import json
import os
import pathlib
import queue
import random
import shutil
import sys
import tempfile
import threading
import types
import unittest
from unittest import mock

import comfy.cli_args  # noqa: F401 (a link reads its flags)
import folder_paths
import nodes
import prompts
import torch
from prompts import node, plan_of, sampler, unchanged

from comfyui.lookahead.child import program
from comfyui.node_outputs.outputs import pack_files
from comfyui.prompts import graph
from comfyui.prompts.plan import INPUT_NODE, WorkerKind
from comfyui.scheduler.retries import failures
from comfyui.workers.child import guest_gate, guest_models, guest_setup
from comfyui.workers.planning import catalog, guest_schemas, sources
from comfyui.workers.processes import conversions, guest_link, guest_requests
from comfyui.workers.protocol import channel, guest, messages

FILE = {"digest": "sha256:ab", "identity": "cd", "folders": ["diffusion_models"]}
JOB = {
    "type": "job",
    "id": 1,
    "epoch": "0",
    "prompt": {
        "loader": node("UNETLoader", unet_name="flux.safetensors", weight_dtype="default"),
        "sampler": node("KSampler", model=["loader", 0], seed=1),
    },
    "targets": ["sampler"],
    "inputs": ["ef"],
    "sampled": ["sampler"],
    "final": [],
    "returned": {"sampler": [0]},
    "serves_rows": False,
    "tries_steps": False,
    "checked_code": "",
    "source_files": {"nodes.py": "ab"},
    "warms_up": False,
    "adoptable": ["sampler"],
    "exported": {"sampler": [0]},
    "skipped_loaders": [],
    "torch_settings": {"default_dtype": "torch.float32"},
    "replaced_code": {"comfy.sample.sample": "ab"},
    "files": {"flux.safetensors": FILE},
    "embeddings": {},
    "defaults": {"sampler": {"denoise": 1.0}},
}
HELLO = {"type": "hello", "kind": "cuda", "flags": ["fp16_vae"], "fast": ["fp16_accumulation"]}
ESCAPING_NAMES = ("../a", "a/../../b", "/a", "a\\..\\..\\b", "C:a", "\\\\host\\a", "a/.. /b", "")
ODD_VALUES = (
    None,
    True,
    -1,
    1.5,
    "",
    "../x.ckpt",
    "SaveImage",
    [],
    {},
    [[]],
    ["loader", 0.0],
    ["absent", 0],
    {"a": []},
    "x" * 2000,
)


def with_node(value):
    return {**JOB, "prompt": {**JOB["prompt"], "extra": value}}


def mutate(value, rng):
    """Replaces or deletes one value at any depth."""
    if not isinstance(value, (dict, list)) or not value or rng.random() < 0.1:
        return copy.deepcopy(rng.choice(ODD_VALUES))
    changed = copy.copy(value)
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    if rng.random() < 0.1:
        del changed[key]
    else:
        changed[key] = mutate(value[key], rng)
    return changed


class Messages(unittest.TestCase):
    def test_a_job_may_not_reach_beyond_its_nodes_and_files(self):
        guest.check_job(JOB, guest.read_node_classes())
        deep = json.loads("[" * 20 + "]" * 20)
        for job, reason in (
            (with_node(node("LoadImage", image="../../secret.png")), "LoadImage is not accepted"),
            (with_node(node("SaveImage")), "SaveImage is not accepted"),
            (with_node({**node("KSampler"), "is_changed": 1}), "other fields"),
            ({**JOB, "adoptable": ["absent"]}, "names a node that it lacks"),
            ({**JOB, "exported": {"sampler": [[]]}}, "exported is malformed"),
            (with_node(node("KSampler", model=["absent", 0])), "linked to an output"),
            (with_node(node("KSampler", seed=deep)), "nested too deeply"),
            ({**JOB, "files": {"flux.ckpt": FILE}}, "no safetensors or GGUF"),
            ({**JOB, "files": {"a.pth": {**FILE, "digest": "converted:ab"}}}, "lacks the content"),
            ({**JOB, "files": {"flux.gguf": {**FILE, "digest": "/etc/passwd"}}}, "digest is malformed"),
            ({**JOB, "files": {"flux.gguf": {**FILE, "folders": "loras"}}}, "folders is missing or malformed"),
            *(({**JOB, "embeddings": {name: FILE}}, "outside the folders") for name in ESCAPING_NAMES),
            ({**JOB, "defaults": {"sampler": {"model": ["loader", 0]}}}, "defaults is malformed"),
            ({**JOB, "replaced_code": {"comfy.sample.sample": 1}}, "replaced_code is too long or malformed"),
            ({**JOB, "targets": ["absent"]}, "names a node"),
            ({**JOB, "files": {f"{i}.gguf": FILE for i in range(guest.MAX_FILES + 1)}}, "more than 256 files"),
            ({**JOB, "prompt": dict.fromkeys(map(str, range(guest.MAX_NODES + 1)), node("KSampler"))}, "more than"),
        ):
            with self.subTest(reason), self.assertRaisesRegex(guest.Refused, reason):
                guest.check_job(job, guest.read_node_classes())

    def test_only_precision_flags_are_accepted(self):
        guest.check_hello(HELLO)
        for change in ({"flags": ["base_directory"]}, {"fast": ["--listen"]}, {"type": "job"}):
            self.assertRaises(guest.Refused, guest.check_hello, {**HELLO, **change})

    def test_the_agents_messages_cannot_be_imitated(self):
        for kind in ("control", "paths", "host", "hello"):
            self.assertRaises(guest.Refused, guest.check_envelope, {"type": kind})

    def test_inputs_are_limited_together(self):
        guest.check_inputs([guest.MAX_INPUT_BYTES])
        self.assertRaises(guest.Refused, guest.check_inputs, [guest.MAX_INPUT_BYTES, 1])

    def test_random_changes_of_a_message_are_refused_or_harmless(self):
        rng = random.Random(int(os.environ.get("RAPID_SEED", 1)))
        accepted = 0
        for _ in range(5000):
            job = mutate(JOB, rng)
            with contextlib.suppress(guest.Refused):
                guest.check_hello({**HELLO, "flags": mutate(HELLO["flags"], rng)})
            with contextlib.suppress(guest.Refused):
                guest.check_envelope(job if isinstance(job, dict) else {})
                guest.check_job(job, guest.read_node_classes())
                accepted += 1
                self.assertLessEqual(
                    {value["class_type"] for value in job["prompt"].values()}, guest.read_node_classes()
                )
                self.assertTrue(all(name.endswith(guest.FILE_EXTENSIONS) for name in job["files"]))
        self.assertTrue(0 < accepted < 2500, accepted)

    def test_random_changes_of_a_frame_give_a_message_or_a_known_error(self):
        pipe = io.BytesIO()
        channel.send(pipe, JOB, b"payload")
        rng = random.Random(int(os.environ.get("RAPID_SEED", 1)))
        deep = b"[" * 100_000
        frames = [channel.LENGTHS.pack(len(deep), 0) + deep]
        for _ in range(5000):
            frame = bytearray(pipe.getvalue())
            frame[rng.randrange(rng.choice((16, len(frame))))] = rng.randrange(256)
            frames.append(frame[: rng.choice((None, rng.randrange(len(frame))))])
        for frame in frames:
            with contextlib.suppress(EOFError, ValueError):
                self.assertIsInstance(channel.receive(io.BytesIO(frame))[0], dict)


class Setup(unittest.TestCase):
    def test_a_guest_has_none_of_its_owners_folders_or_precision_flags(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ))
        own = {
            "flags": {"bf16_vae": True, "lowvram": True},
            "model_folders": {"loras": [["/models"], [".sft"]], "custom_nodes": [["/packs"], []]},
            "folders": {"input": "/input", "output": "/output", "user": "/user"},
            "secret_files": ["/line"],
            "path": ["/user/ComfyUI"],
            "packs": {},
            "kernel_cache": "/of-the-owner",
        }
        with open(offer := os.path.join(folder, "offer"), "w", encoding="utf-8") as file:
            json.dump({"setup": own, "variables": {}}, file)
        gpu = {"name": "cuda:0", "kind": "cuda", "model": "", "uuid": "GPU-AB"}
        host = {"gpu": gpu, "scratch": folder, "secret_files": ["/key"], "kernel_cache": "/offered"}
        setup = guest_setup.build(offer, host, folder)
        guest_setup.apply_hello(setup, HELLO, guest.PRECISION_FLAGS)
        for path in (*setup["folders"].values(), *setup["model_folders"]["loras"][0]):
            self.assertEqual((os.path.dirname(path), os.listdir(path)), (folder, []))
        self.assertEqual({name for name, value in setup["flags"].items() if value}, {"fp16_vae", "lowvram"})
        self.assertEqual(
            (setup["gpu"], setup["secret_files"]),
            (gpu, ["/line", "/input", "/output", "/key"]),
        )
        self.assertEqual(setup["owners_folders"], ["/input", "/output", "/user"])
        self.assertEqual((setup["allows_all_nodes"], setup["kernel_cache"]), (False, ""))
        host = {"gpu": None, "scratch": folder, "secret_files": [], "allows_all_nodes": True, "kernel_cache": "/own"}
        self.assertEqual(guest_setup.build(offer, host, folder)["kernel_cache"], "/own")

    def test_distorchs_own_comfyui_uses_its_owners_models(self):
        own, owners = os.path.abspath("own"), os.path.abspath("owners")
        in_pack = os.path.join(own, "custom_nodes", "pack", "models")
        setup = {"path": [own], "flags": {}, "owners_models": {"sams": [os.path.join(own, "models", "sams"), in_pack]}}
        guest_setup.replace_models_folder(setup, owners)
        self.assertEqual(setup["flags"], {"models_directory": owners})
        self.assertEqual(setup["owners_models"], {"sams": [os.path.join(owners, "sams"), in_pack]})

    def test_another_makers_gpu_keeps_its_own_kernels(self):
        for kind, expected in (("cuda", {"fp16_vae", "use_sage_attention"}), ("mps", {"fp16_vae"})):
            setup = {"flags": {}, "gpu": {"kind": kind}}
            hello = {**HELLO, "flags": ["fp16_vae", "use_sage_attention"]}
            guest_setup.apply_hello(setup, hello, guest.PRECISION_FLAGS)
            self.assertEqual({name for name, value in setup["flags"].items() if value}, expected)
            self.assertEqual(setup["comfyuis_kind"], "cuda")


class Start(unittest.TestCase):
    def test_a_gap_in_the_confinement_ends_the_rule_although_reads_are_limited(self):
        setup = collections.defaultdict(str, packs={})
        launch = mock.Mock(**{"import_packs.return_value": {}})
        for name in ("asyncio", "importlib", "lower_priority"):
            self.enterContext(mock.patch.object(program, name))
        confine = self.enterContext(mock.patch.object(program, "load_confinement"))().confine
        for confine.return_value in ([], ["write"], ["connection"], ["program"]):
            job_thread = mock.Mock(is_confined=True)
            with mock.patch.object(program, "make_job_thread", return_value=job_thread):
                program.start_worker(setup, launch, lambda: None, mock.Mock(), is_guest=True)
            self.assertEqual(job_thread.is_confined, not confine.return_value)


class Rule(unittest.TestCase):
    def passes(self, name="Later", **members):
        return catalog.passes_guest_rule(name, type(name, (nodes.SeededPatch,), {"__module__": "nodes", **members}))

    def test_a_class_is_judged_by_its_origin_and_schema(self):
        self.assertTrue(self.passes(RELATIVE_PYTHON_MODULE="comfy_extras.nodes_later", CATEGORY="model/patch"))
        for members in (
            {"RELATIVE_PYTHON_MODULE": "custom_nodes.other"},
            {"RELATIVE_PYTHON_MODULE": "comfy_api_nodes.nodes_paid"},
            {"__module__": "unloaded_pack"},
            {"OUTPUT_NODE": True},
            {"HAS_INTERMEDIATE_OUTPUT": True},
            {"API_NODE": True},
            {"NOT_IDEMPOTENT": True},
            {"CATEGORY": "model/training"},
            {"IS_CHANGED": lambda: 0},
            {"fingerprint_inputs": lambda: 0},
        ):
            with self.subTest(members):
                self.assertFalse(self.passes(**members))

    def test_an_input_may_name_no_location_but_a_model(self):
        nested = {"options": [{"key": "a", "inputs": {"required": {"url": ("STRING",)}}}]}
        for inputs, is_accepted in (
            (
                {"ckpt_name": (["a.safetensors"],), "direction": ("COMBO", {"options": ["up"]}), "font_size": "INT"},
                True,
            ),
            ({"audio": "AUDIO_RECORD"}, False),
            ({"folder": "COMBO"}, False),
            ({"config_name": "COMBO"}, False),
            ({"model_path": "COMBO"}, False),
            ({"image": ("COMBO", {"image_upload": True})}, False),
            ({"source": ("COMFY_DYNAMICCOMBO_V3", nested)}, False),
            (None, False),
        ):
            with self.subTest(inputs):
                self.assertEqual(self.passes(INPUTS=inputs), is_accepted)
        self.assertFalse(self.passes("DrawBBoxes"))

    def test_the_preview_of_a_text_is_the_only_output_node(self):
        self.assertTrue(self.passes("PreviewAny", OUTPUT_NODE=True))
        self.assertFalse(self.passes("PreviewAny", OUTPUT_NODE=True, RELATIVE_PYTHON_MODULE="custom_nodes.other"))

    def test_no_text_runs_as_code(self):
        for name in ("ComfyMathExpression", "GLSLShader", "StringFormat", "TorchCompileModel"):
            self.assertFalse(self.passes(name) or name in guest.read_node_classes(), name)
        for file, is_accepted in (("nodes_later.py", True), ("nodes_math.py", False), ("nodes_train.py", False)):
            module = types.SimpleNamespace(__file__=str(pathlib.Path(nodes.__file__).parent / "comfy_extras" / file))
            with mock.patch.dict(sys.modules, extra=module):
                self.assertEqual(self.passes(__module__="extra"), is_accepted, file)

    def test_the_consent_adds_the_code_classes_but_none_of_distorchs(self):
        own = type("Own", (nodes.SeededPatch,), {"RELATIVE_PYTHON_MODULE": "custom_nodes.distorch"})
        self.assertEqual([catalog.needs_consent("Own", own, pack) for pack in ("other", "distorch")], [True, False])
        for name in guest_schemas.CODE_CLASSES:
            self.assertTrue(catalog.needs_consent(name, nodes.SeededPatch, "distorch"), name)

    def test_a_guest_reports_only_the_classes_that_it_accepts(self):
        self.assertIn("SeededPatch", sources.describe(True, False)["classes"])
        self.assertLessEqual(sources.describe(False, False)["classes"].keys(), guest.read_node_classes())


class Gate(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(vars(folder_paths)))
        self.enterContext(mock.patch.object(torch, "load", torch.load))
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths))
        self.copies = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.object(tempfile, "tempdir", str(self.copies)))
        self.paths = {FILE["digest"]: self.write("flux.safetensors")}
        (self.copies / "other").mkdir()
        self.paths["sha256:other"] = self.write("other/flux.safetensors")
        self.open_gate(follows_rule=True)

    def write(self, name):
        (self.copies / name).touch()
        return str(self.copies / name)

    def open_gate(self, follows_rule, allows_all_nodes=False):
        def answer(_):
            self.gate.receive_control({"type": "paths", "paths": self.paths})

        torch.load = torch.serialization.load
        self.job_thread = mock.Mock(is_confined=follows_rule, run=lambda function: function())
        own = guest_models.OwnModels(pack_files.UsedFiles([], True), {"bbox": [str(self.copies / "other")]})
        self.gate = guest_gate.Gate(answer, self.job_thread, own if allows_all_nodes else None)

    def admit(self, payloads=(), **changes):
        return self.gate.admit({**JOB, **changes}, frozenset(), dict(payloads))

    def test_a_name_means_only_the_file_with_its_digest(self):
        self.admit()
        path = self.paths[FILE["digest"]]
        self.assertEqual(folder_paths.get_full_path_or_raise("diffusion_models", "flux.safetensors"), path)
        self.job_thread.allow_models.assert_called_once_with([path])
        self.assertRaises(FileNotFoundError, folder_paths.get_full_path_or_raise, "loras", "/etc/passwd")

    @unittest.skipIf(sys.platform == "win32", "a link needs a privilege")
    def test_a_file_with_equal_content_gets_the_jobs_name(self):
        self.admit(files={"sub\\a_shuffle.safetensors": FILE})
        path = folder_paths.get_full_path("diffusion_models", "sub\\a_shuffle.safetensors")
        self.assertEqual(os.path.basename(path), "a_shuffle.safetensors")
        self.assertTrue(os.path.samefile(path, self.paths[FILE["digest"]]) and self.gate.is_supplied(path))

    def test_a_file_is_only_in_its_own_kinds_of_folders(self):
        self.admit()
        self.assertEqual(folder_paths.get_filename_list("unet"), ["flux.safetensors"])
        self.assertEqual(folder_paths.get_filename_list("loras"), [])
        self.assertIsNone(folder_paths.get_full_path("loras", "flux.safetensors"))

    def test_a_file_that_a_job_has_lacked_empties_the_cache(self):
        self.assertNotEqual(self.admit(files={})["epoch"], self.admit()["epoch"])

    def test_a_name_that_cannot_be_given_is_refused(self):
        for name in ("C:a.sft", "nul.sft", "COM1 .x.sft", "a\0.sft", "a" * 300 + ".sft"):
            self.assertRaisesRegex(guest.Refused, "no valid name", self.admit, files={name: FILE})
        with mock.patch.object(os, "symlink", side_effect=OSError):
            self.admit()
            self.assertRaisesRegex(guest.Refused, "has a.sft under another name", self.admit, files={"a.sft": FILE})

    def test_both_pcs_refuse_a_text_encoder_beside_an_mmproj_file(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "qwen.gguf").touch()
        self.paths[FILE["digest"]] = str(folder / "qwen.gguf")
        encoder = {**FILE, "folders": ["clip_gguf"]}
        job = {**with_node(node("DualCLIPLoaderGGUF", clip_name2="qwen.gguf")), "files": {"qwen.gguf": encoder}}
        self.enterContext(mock.patch.object(guest_gate, "_check_code"))  # The double lacks that pack.
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, clip_gguf=([str(folder)], set())))
        self.admit(**job)
        self.assertEqual(guest_requests.list_files(job["prompt"]).keys(), {("", "qwen.gguf")})
        (folder / "Qwen-MMPROJ-BF16.gguf").touch()
        self.assertRaisesRegex(guest.Refused, "qwen.gguf may use an mmproj", guest_requests.list_files, job["prompt"])
        self.assertRaisesRegex(guest.Refused, "qwen.gguf may use an mmproj", self.admit, **job)

    def test_a_missing_copy_or_a_pickle_is_refused(self):
        for self.paths in ({}, {FILE["digest"]: "/copies/1.ckpt"}):  # noqa: B020
            self.assertRaisesRegex(guest.Refused, "no verified copy of flux", self.admit)

    def test_another_file_of_a_name_empties_the_cache(self):
        epoch = self.admit()["epoch"]
        self.assertEqual(self.admit()["epoch"], epoch)
        self.assertNotEqual(self.admit(files={"flux.safetensors": {**FILE, "digest": "sha256:other"}})["epoch"], epoch)

    def test_a_loader_that_the_owners_pack_has_wrapped_is_refused(self):
        def wrapper(self):
            pass

        wrapper.__code__ = wrapper.__code__.replace(co_filename="/elsewhere/pack.py")
        for cls, reason in ((nodes.UNETLoader, "changed by a node pack"), (nodes.KSampler, "another pack's code")):
            with mock.patch.object(cls, "run", wrapper):
                self.assertRaisesRegex(guest.Refused, reason, self.admit)

    def test_an_unlisted_class_needs_the_rule(self):
        patched = with_node(node("SeededPatch", model=["loader", 0]))
        self.assertIn("extra", self.admit(**patched)["prompt"])
        self.assertRaisesRegex(guest.Refused, "SaveImage is not accepted", self.admit, **with_node(node("SaveImage")))
        foreign = types.FunctionType(nodes.SeededPatch.run.__code__.replace(co_filename="/elsewhere/pack.py"), {})
        with mock.patch.object(nodes.SeededPatch, "run", foreign):
            self.assertRaisesRegex(guest.Refused, "another pack's code", self.admit, **patched)
        self.open_gate(follows_rule=False)
        self.assertRaisesRegex(guest.Refused, "SeededPatch is not accepted", self.admit, **patched)

    def test_a_model_that_ends_the_confinement_leaves_only_the_list(self):
        self.job_thread.allow_models = lambda paths: setattr(self.job_thread, "is_confined", False)
        patched = with_node(node("SeededPatch", model=["loader", 0]))
        self.assertRaisesRegex(guest.Refused, "SeededPatch needs limits on reads", self.admit, **patched)
        self.assertIn("sampler", self.admit()["prompt"])

    def test_a_job_has_only_its_own_embeddings(self):
        (folder,) = map(pathlib.Path, folder_paths.get_folder_paths("embeddings"))
        text = node("CLIPTextEncode", text="embedding:styles/ink")
        epoch = self.admit(**with_node(text))["epoch"]
        job = {**with_node(text), "embeddings": {"styles/ink": FILE}}
        self.assertNotEqual(self.admit(**job)["epoch"], epoch, "the cache has that text without its embedding")
        self.assertTrue((folder / "styles" / "ink.safetensors").is_file())
        self.assertEqual(self.gate.identify_files(text), [FILE["identity"]])
        self.admit()
        self.assertEqual((list(folder.rglob("*")), self.gate.identify_files(text)), ([], []))
        os.truncate(self.paths[FILE["digest"]], guest.MAX_EMBEDDING_BYTES + 1)
        self.assertRaisesRegex(guest.Refused, "styles/ink has more than 16 MiB", self.admit, **job)

    def test_the_sender_lists_an_embedding_or_refuses_it_by_name(self):
        folder_paths.folder_names_and_paths["embeddings"] = [str(self.copies)], set()
        (self.copies / "sub").mkdir()
        names = "sub/ink.safetensors inkwell.pt odd twice.safetensors sub/twice.safetensors a.safetensors a,b.pt"
        paths = list(map(self.write, names.split()))

        def list_paths(text):
            return [file.path for file in guest_requests.list_files({"1": node("Encode", text=text)}).values()]

        self.assertEqual(list_paths("(embedding:ink:1.2), embedding:absent"), paths[:1])
        self.assertEqual(list_paths("embedding: ink"), paths[:1])
        for name, reason in (("odd", "odd is no safetensors"), ("twice", "several files"), ("a,b", "names the file")):
            self.assertRaisesRegex(guest.Refused, reason, list_paths, f"embedding:{name}")

    def test_a_packs_class_needs_the_consent_which_covers_no_change_of_comfyuis(self):
        foreign = types.FunctionType(nodes.SeededPatch.run.__code__.replace(co_filename="/elsewhere/pack.py"), {})
        members = {"RELATIVE_PYTHON_MODULE": "custom_nodes.other", "run": foreign}
        installed = {name: type(name, (nodes.SeededPatch,), members) for name in ("Other", "Paid")}
        installed["Paid"].API_NODE = True
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, installed))
        self.open_gate(follows_rule=True)
        self.assertRaisesRegex(guest.Refused, "Other is not accepted", self.admit, **with_node(node("Other")))
        self.open_gate(follows_rule=False, allows_all_nodes=True)
        for name in ("Other", "SeededPatch"):
            self.assertIn("extra", self.admit(**with_node(node(name)))["prompt"])
        for name in ("Paid", "SaveImage"):
            self.assertRaisesRegex(guest.Refused, f"{name} is not accepted", self.admit, **with_node(node(name)))
        with mock.patch.object(nodes.KSampler, "run", foreign):
            self.assertRaisesRegex(guest.Refused, "another pack's code", self.admit)

    def test_a_listed_class_of_a_pack_needs_only_that_packs_code(self):
        def install(code_folder):
            file = os.path.join("/custom_nodes", code_folder, "nodes.py")
            run = types.FunctionType(nodes.SeededPatch.run.__code__.replace(co_filename=file), {})
            members = {"RELATIVE_PYTHON_MODULE": "custom_nodes.rgthree-comfy", "run": run}
            return mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, {name: type("Stack", (nodes.SeededPatch,), members)})

        name = "Lora Loader Stack (rgthree)"
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, custom_nodes=(["/custom_nodes"], set())))
        with install("rgthree-comfy"):
            self.assertIn("extra", self.admit(**with_node(node(name)))["prompt"])
        with install("other"):
            self.assertRaisesRegex(guest.Refused, "another pack's code", self.admit, **with_node(node(name)))

    def test_no_loader_reaches_the_pickle_reader(self):
        self.assertRaisesRegex(guest.Refused, "pickle", torch.load, "/copies/1.gguf")

    def test_only_the_running_job_loads_a_pickle_of_this_pc_and_only_safely(self):
        torch.save({"a": 1}, path := self.write("own.pth"))
        self.paths["offer:a"] = path
        job = {"files": {"own.pth": {**FILE, "digest": "offer:a"}}}
        self.admit(**job)
        self.assertEqual(torch.load(path), {"a": 1})
        torch.save({"a": pathlib.PurePosixPath()}, path)
        self.assertRaisesRegex(Exception, "Weights only load failed", torch.load, path, weights_only=False)
        self.admit()
        self.assertRaisesRegex(guest.Refused, "pickle", torch.load, path)
        with mock.patch.object(torch, "__version__", "2.5.1+cu124"):
            self.assertRaisesRegex(guest.Refused, "too old to load own.pth", self.admit, **job)

    def test_a_converted_file_is_plain_data_behind_an_empty_file(self):
        content = {"params": {"weight": torch.rand(2)}, "epoch": 3}
        torch.save(content, path := self.write("sent.pth"))
        sender = conversions.Conversions()
        ((digest, data),) = sender.convert([path, self.write("a.safetensors")]).values()
        job = {"files": {"sent.pth": {**FILE, "digest": digest, "folders": ["upscale_models"]}}, "inputs": [digest]}
        for payloads in ({}, {digest: pathlib.Path(path).read_bytes()}):
            self.assertRaisesRegex(guest.Refused, "lacks the content", self.admit, payloads, **job)
        self.admit({digest: data}, **job)
        self.assertEqual(sender.convert([path], {digest}), {path: (digest, b"")})
        self.admit(**job)
        with open(folder_paths.get_full_path("upscale_models", "sent.pth"), "rb") as file:
            self.assertEqual(os.path.basename(file.name), "sent.pth")
            torch.load(file).clear()
            torch.testing.assert_close(torch.load(file), content, rtol=0, atol=0)
            self.assertEqual(file.read(), b"")

    def test_a_consenting_guest_uses_its_own_copy_of_a_packs_file(self):
        content = {"a": pathlib.PurePosixPath()}
        torch.save(content, sent := self.write("face.pt"))
        pathlib.Path(onnx := self.write("pose.onnx")).write_bytes(b"graph")
        sender = conversions.Conversions()
        for path in (onnx, shutil.copy(sent, self.write("face.pkl")), sent):
            name = os.path.basename(path)
            ((digest, data),) = sender.convert([path], of_packs=[path]).values()
            self.assertEqual(data, b"")
            self.assertRaises(guest.Refused, sender.convert, [path])
            prompt = {"detector": node("UNETLoader", unet_name=name, weight_dtype="default")}
            job = {"prompt": {**JOB["prompt"], **prompt}}
            job["files"] = {name: {**FILE, "digest": digest, "folders": ["bbox"]}}
            own = shutil.copy(path, self.copies / "other")
            self.open_gate(follows_rule=True)
            self.assertRaisesRegex(guest.Refused, f"it lacks {name}", self.admit, **job)
            self.open_gate(follows_rule=True, allows_all_nodes=True)
            pathlib.Path(own).write_bytes(b"other weights")
            with self.assertRaisesRegex(guest.Refused, "Copy it to the model folder bbox there") as raised:
                self.admit(**job)
            self.assertEqual(raised.exception.node, "detector")
            shutil.copy(path, own)
            self.admit(**job)
            self.assertEqual(folder_paths.get_full_path("bbox", name), str(own))
            if path != onnx:
                self.assertEqual(torch.load(own, weights_only=False), content)
        self.assertRaisesRegex(guest.Refused, "pickle", torch.load, sent, weights_only=False)

    def test_the_digest_of_an_onnx_file_follows_its_external_weights(self):
        pathlib.Path(path := self.write("pose.onnx")).write_bytes(b"location pose.onnx.data")
        convert = conversions.Conversions().convert
        digests = set()
        for weights in (b"old", b"newer"):
            pathlib.Path(f"{path}.data").write_bytes(weights)
            digests.add(convert([path], digests, [path])[path].digest)
        self.assertEqual(len(digests), 2)

    def test_the_sender_names_a_pickle_that_it_cannot_convert(self):
        torch.save({"a": pathlib.PurePosixPath()}, path := self.write("objects.pt"))
        convert = conversions.Conversions().convert
        self.assertRaisesRegex(guest.Refused, "objects.pt is damaged, or holds", convert, [path])
        os.truncate(path, conversions.MAX_CONVERTED_BYTES + 1)
        self.assertRaisesRegex(guest.Refused, "objects.pt is the largest", convert, [path])
        with mock.patch.object(pack_files, "digest_file", return_value=b"1"):
            self.assertEqual(convert([path], of_packs=[path]), {path: (guest.OWN + "31", b"")})


class Reports(unittest.TestCase):
    """The first PC's side of the connection."""

    STEP = {"type": "progress", "id": 1, "node": "sampler", "value": 1, "total": 4}
    END = {"type": "end", "id": 1, "failed_node": "", "finished": ["loader"], "failure": None}
    COMPUTED = {"type": "computed", "id": 1}
    DRAW = {"type": "draw", "call": 1, "function": "randn", "shape": [4], "seed": None, "dtype": "float32"}

    def receive(self, *reports, job_ids=(1,)):
        """Returns the reports that a link passes on, and its failure. Nothing replies to them."""
        pipe = io.BytesIO()
        for report in reports:
            channel.send(pipe, report)
        pipe.seek(0)
        links = queue.SimpleQueue()
        has_job = threading.Event()
        reader = types.SimpleNamespace(read=lambda size: has_job.wait() and pipe.read(size))
        stream = types.SimpleNamespace(reader=reader, writer=io.BytesIO(), close=lambda: None)
        passed = []
        link = guest_link.Link(stream, lambda _, message, __: passed.append(message), links.put)
        for job_id in job_ids:
            link.send_job({**JOB, "id": job_id}, {})
        has_job.set()
        return passed, links.get(timeout=120).failure

    def test_only_reports_about_the_running_job_pass(self):
        self.assertEqual(self.receive(self.STEP, self.END), ([self.STEP, self.END], guest_link.LOST))
        for *good, bad in (
            ({**self.STEP, "id": 2},),
            ({**self.STEP, "total": float("nan")},),
            ({**self.STEP, "node": "of no job"},),
            ({"type": "rows", "id": 1, "call": -1},),
            ({"type": "request", "id": 1},),
            ({"type": "discarded", "id": 1, "reason": "x" * 2000},),
            (self.END, self.STEP),
            (self.END, self.DRAW),
            (self.DRAW, self.DRAW),
            (self.COMPUTED, self.STEP),
            (self.COMPUTED, self.DRAW),
            (self.COMPUTED, self.COMPUTED),
        ):
            with self.subTest(bad):
                passed, failure = self.receive(*good, bad)
                self.assertEqual((passed, failure.summary), (good, "that PC has sent a malformed message"))

    def test_a_heartbeat_needs_no_job_and_is_no_progress(self):
        self.assertEqual(self.receive(self.END, {"type": "heartbeat"}), ([self.END], guest_link.LOST))

    def test_a_check_may_follow_its_job_and_has_bounded_fields(self):
        checked = {"type": "checked", "id": 1, "code": "ab", "fault": None}
        given, kept = ({**checked, "fault": {"layer": "x" * size, "error": None}} for size in (2000, 100))
        self.assertEqual(self.receive(self.END, checked, given), ([self.END, checked, kept], guest_link.LOST))
        for fault in ("text", {}, {"layer": "", "error": "text"}):
            passed, failure = self.receive({**checked, "fault": fault})
            self.assertEqual((passed, failure.summary), ([], "that PC has sent a malformed message"))

    def test_only_one_jobs_results_may_arrive_during_the_next_job(self):
        part = {"type": "part", "id": 1, "name": "image", "size": 0, "number": 0, "is_last": True, "is_reusable": False}
        second = {**self.COMPUTED, "id": 2}
        reports = [self.COMPUTED, {**self.STEP, "id": 2}, self.DRAW, part, self.END, second]
        self.assertEqual(self.receive(*reports, job_ids=(1, 2)), (reports, guest_link.LOST))
        self.assertEqual(self.receive(self.COMPUTED, second, job_ids=(1, 2))[0], [self.COMPUTED])

    def test_random_changes_of_a_report_are_refused_or_valid(self):
        rng = random.Random(int(os.environ.get("RAPID_SEED", 1)))
        failed = {**self.END, "failure": dict.fromkeys(("stage", "summary", "error", "traceback"), "text")}
        for _ in range(3000):
            valid = copy.deepcopy(rng.choice((self.STEP, failed)))
            report = mutate(valid, rng)
            with contextlib.suppress(guest.Refused):
                guest.check_report(
                    report := {**(report if isinstance(report, dict) else {}), "type": valid["type"]}, JOB["prompt"]
                )
                self.assertGreaterEqual(report.get("total", 0) + report.get("value", 0), 0)
                self.assertIsInstance(failures.parse_failure(report.get("failure") or failed["failure"]).text, str)


class Code(unittest.TestCase):
    def test_each_difference_is_named_with_its_remedy(self):
        own = {
            "comfyui": "a",
            "version": "0.33",
            "distorch": "b",
            "classes": {"KSampler": "", "Stack": "c"},
        }
        own["follows_rule"] = True
        for change, text in (
            ({}, ""),
            ({"comfyui": "x", "version": "0.46"}, "(0.46 there, 0.33 here). Update both"),
            ({"distorch": "x"}, "too old or too new"),
            ({"classes": {"Stack": "c"}}, "does not accept the node KSampler"),
            ({"classes": {"KSampler": ""}}, "lacks the node Stack"),
            ({"classes": {"KSampler": "", "Stack": "x"}}, "its node Stack differs"),
        ):
            difference = sources.find_difference(own, {**own, **change}, ["KSampler", "Stack"])
            self.assertEqual((bool(difference), text in difference), (bool(text), True), difference)
        self.assertEqual(sources.find_difference(own, {**own, "classes": {"KSampler": ""}}, ["KSampler"]), "")

    def test_a_missing_or_other_pack_is_named(self):
        own = {"comfyui": "a", "distorch": "b", "classes": {"Stack": "c"}, "follows_rule": True}
        stack = type("Stack", (), {"RELATIVE_PYTHON_MODULE": "custom_nodes.stacks"})
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Stack=stack))
        for classes, text in (({}, "install the node pack stacks"), ({"Stack": "x"}, "pack stacks on both")):
            self.assertIn(text, sources.find_difference(own, {**own, "classes": classes}, ["Stack"]))

    def test_a_change_of_the_messages_needs_a_decision_on_the_protocol_version(self):
        kinds = (messages.Hello, messages.GuestJob, messages.GuestFile, messages.GuestReady, messages.Sources)
        fields = {kind.__name__: sorted(kind.__annotations__) for kind in kinds}
        reports = {name: sorted(report) for name, report in guest.REPORTS.items()}
        form = graph.digest([fields, reports, guest.PRECISION_FLAGS, guest.FAST_FEATURES])[:12]
        advice = "raise PROTOCOL_VERSION unless released packs of this version can follow, and record the new form"
        self.assertEqual((guest.PROTOCOL_VERSION, form), (13, "733674e25ff7"), advice)

    def test_a_guest_that_follows_no_rule_gets_only_listed_classes(self):
        fields = {"comfyui": "a", "version": "0.33", "distorch": "b", "classes": {"KSampler": ""}}
        own = {**fields, "classes": {"KSampler": "", "Later": ""}, "follows_rule": True}
        other = guest_link._parse_sources(fields)
        self.assertEqual(sources.find_difference(own, other, ["KSampler"]), "")
        self.assertIn("node Later only on Linux", sources.find_difference(own, other, ["Later"]))


class Division(unittest.TestCase):
    WORDS = {
        "words": node("OtherWildcards", secret="x"),
        "text": node("CLIPTextEncode", clip=["clip", 0], text=["words", 0]),
    }

    def make_request(self, job):
        cut = job.cut(lambda _: False)
        return {"prompt": cut.prompt, "targets": cut.targets}

    def test_this_pc_runs_the_packs_that_prepare_data(self):
        job = plan_of(unchanged(**self.WORDS)).find_job(WorkerKind.UNCONFINED)
        request = self.make_request(job)
        self.assertEqual(guest_requests.make_data_request(request, job)["prompt"].keys(), {"words"})
        self.assertEqual(
            guest_requests.make_prompt(request, job, {"words": "ab"})["words"], node(INPUT_NODE, digest="ab")
        )

    def test_comfyuis_own_nodes_need_no_part_here(self):
        job = plan_of(unchanged()).find_job(WorkerKind.UNCONFINED)
        self.assertIsNone(guest_requests.make_data_request(self.make_request(job), job))

    def test_an_unlisted_node_with_a_model_keeps_the_job_from_a_guest(self):
        self.assertFalse(prompts.CLASSES["OtherCycler"].is_for_guests)
        plan = plan_of(unchanged(other=node("OtherCycler", model=["model", 0]), sampler=sampler(model=["other", 0])))
        self.assertEqual(prompts.refuse_guest(plan), "node other (OtherCycler) may not run for another PC")

    def test_the_rule_adds_only_nodes_whose_outputs_cannot_be_sent(self):
        for name in ("OtherStack", "OtherWildcards"):
            accepted = dataclasses.replace(prompts.CLASSES[name], is_for_confined_guests=True)
            self.enterContext(mock.patch.dict(prompts.CLASSES, {name: accepted}))
        stack = node("OtherStack", model=["model", 0])
        plan = plan_of(unchanged(other=stack, sampler=sampler(model=["other", 0]), **self.WORDS))
        self.assertEqual(plan.find_job(WorkerKind.CONFINED).guest_inputs, {"words"})
        self.assertIn("runs node other (OtherStack) only on Linux", prompts.refuse_guest(plan, WorkerKind.UNCONFINED))
