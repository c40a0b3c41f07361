# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The key of a node changes with all that decides its outputs, and with nothing that only one process has."""

import asyncio
import copy
import gc
import math
import types
import unittest
import weakref
from unittest import mock

import comfy.model_patcher
import comfy.samplers
import execution
import torch
from comfy_execution import caching

from comfyui.node_outputs.calls import keys, tracking
from comfyui.node_outputs.calls.keys import NoKey
from comfyui.node_outputs.outputs import absent, description, lineage, model_changes, results, tracer
from executor.test_call_keys import move_to

PACK_FILE = "/custom_nodes/other/nodes.py"
CPU = torch.device("cpu")


def make_class(function, **members):
    """Returns a node class of another pack."""
    declared = {"hidden": {"prompt": "PROMPT"}}
    members.update(
        RETURN_TYPES=("MODEL",),
        FUNCTION="run",
        INPUT_TYPES=staticmethod(lambda: declared),
        function=staticmethod(function),
    )
    return type(
        function.__name__, (), {**members, "run": move_to(PACK_FILE, lambda self, **inputs: self.function(**inputs))}
    )


async def call_node(prompt_id, node, instance, inputs):
    return [[instance.run(**{name: listed[0] for name, listed in inputs.items()})]], {}, False, False


def load():
    model = torch.nn.Sequential(torch.nn.Conv2d(2, 2, 3))
    torch.nn.init.ones_(model[0].weight)
    model.device = CPU
    return comfy.model_patcher.ModelPatcher(model, CPU, CPU)


def sample(**inputs):
    return inputs


class Traced(unittest.TestCase):
    def setUp(self):
        self.stamps = []
        self.node = {}  # The running one, as it is in the prompt.
        call_keys = keys.Keys(tracking.Tracker())
        self.tracer = tracer.Tracer(lambda node: list(self.stamps), lambda: {"": self.node}, call_keys)
        self.enterContext(mock.patch.object(execution, "get_output_data", call_node))
        self.enterContext(mock.patch.object(model_changes, "is_watched", lambda patcher: True))
        self.tracer.install()

    def run_node(self, function, members=(), **inputs):
        """Returns the values of its only output."""
        return asyncio.run(execution.get_output_data("", "", make_class(function, **dict(members))(), inputs))[0][0]

    def make_key(self, **inputs):
        return self.tracer.describe_inputs("sampler", make_class(sample), inputs).make_key()

    def compare(self, own, of_child):
        return lineage.find_difference(self.make_key(value=own), self.make_key(value=of_child))

    def run_patch(self, change, model=None):
        def patch(model):
            patched = model.clone()
            change(patched)
            return patched

        return self.run_node(patch, model=model or self.run_node(load))


class Keys(Traced):
    def test_data_counts_by_every_value(self):
        image = torch.zeros(1, 64, 64, 3)
        edited = image.clone()
        edited[0, 3, 5, 1] = 1e-3
        self.assertEqual(self.compare([{"image": image}], [{"image": image.clone()}]), "")
        for other in ({"image": edited}, {"image": image.half()}, {"mask": image}, [image]):
            self.assertEqual(self.compare([{"image": image}], [other]), "sample")

    def test_a_schedule_may_differ_by_rounding(self):
        sigmas = torch.tensor([14.6, 0.03, 0.0])
        self.assertEqual(self.compare([sigmas], [sigmas.nextafter(2 * sigmas)]), "")
        self.assertEqual(self.compare([sigmas], [torch.tensor([14.6, 0.03001, 0.0])]), "sample")

    def test_a_patch_counts_only_by_its_own_changes(self):
        """The cluster's loader gives a model other options than ComfyUI's."""
        own, of_cluster = self.run_node(load), self.run_node(load)
        of_cluster[0].model_options["dtype"] = "f32"
        patched = [self.run_patch(lambda model: model.model_options.update(eta=1), each) for each in (own, of_cluster)]
        self.assertEqual(self.compare(*patched), "")
        cleared = self.run_patch(lambda model: model.model_options.pop("dtype"), of_cluster)
        self.assertEqual(self.compare(cleared, self.run_patch(lambda _: None, of_cluster)), "patch")

    def test_a_loaders_kept_model_differs_from_a_new_one_after_a_change_of_its_own_file(self):
        def loader(name):
            return kept

        def load_from(path):
            model = load()
            model.cached_patcher_init = path and (load, (path,))
            return model

        stale = "loader, which keeps its model from before a change of a.safetensors"
        for path, expected in ((None, stale), ("/models/a.safetensors", stale), ("/models/b.safetensors", "")):
            with self.subTest(path):
                self.stamps = ["old"]
                kept = load_from(path)
                self.assertEqual(self.compare(*(self.run_node(loader, name=["a.safetensors"]) for _ in "12")), "")
                self.stamps = ["new"]
                own = self.run_node(loader, name=["a.safetensors"])
                kept = load_from(path)
                self.assertEqual(self.compare(own, self.run_node(loader, name=["a.safetensors"])), expected)

    def test_the_file_that_a_packs_loader_names_may_have_another_folder_on_a_guest(self):
        def load_from(path, is_guest=False):
            def loader(name):
                model = load()
                model.cached_patcher_init = (load, (path,))
                return model

            self.tracer._is_guest = is_guest
            return self.run_node(loader, name=["xl\\a.safetensors"])

        own = load_from("C:\\models\\xl\\a.safetensors")
        others = [load_from(f"/copies/{name}.safetensors", is_guest=True) for name in "ab"]
        others.append(load_from("C:\\models\\old\\a.safetensors"))
        self.assertEqual([self.compare(own, other) for other in others], ["", "loader", "loader"])

    def test_hidden_inputs_do_not_count(self):
        self.assertEqual(self.make_key(seed=[1], prompt=[{"a": 1}]), self.make_key(seed=[1], prompt=[object()]))

    def test_each_effect_of_an_impure_patch_counts(self):
        def set_option(make):
            return lambda number: lambda model: model.model_options.update(option=make(number))

        def add_lora(number):
            weight = torch.zeros(64, 64)
            weight[1, 2] = number
            return lambda model: model.patches.update(weight=[(1.0, weight)])

        changes = {
            "number": set_option(float),
            "closure": set_option(lambda number: move_to(PACK_FILE, lambda: number)),
            "attribute": set_option(lambda number: types.SimpleNamespace(cfg=number)),
            "tensor": set_option(lambda number: torch.full((64, 64), 1 + number / 1000)),
            "generator": set_option(lambda number: torch.Generator().manual_seed(number)),
            "LoRA": add_lora,
        }
        for name, make_change in changes.items():
            with self.subTest(name):
                first, equal, other = (self.run_patch(make_change(number)) for number in (1, 1, 2))
                self.assertEqual((self.compare(first, equal), self.compare(first, other)), ("", "patch"))

    def test_a_tensor_from_a_gpu_may_differ_by_its_rounding(self):
        own, close, other = (
            self.run_patch(lambda model, x=x: model.model_options.update(embedding=torch.full((8, 8), x)))
            for x in (1.0, 1.01, 1.5)
        )
        close.lineage.has_used_gpu = other.lineage.has_used_gpu = True
        self.assertEqual((self.compare(own, close), self.compare(own, other)), ("", "patch"))

    def test_an_object_counts_by_the_inputs_and_files_of_its_maker(self):
        def pick(name):
            return load()

        first = self.run_node(pick, name=["a"])
        self.assertEqual(self.compare(first, self.run_node(pick, name=["b"])), "pick")
        self.stamps = ["replaced"]
        self.assertEqual(self.compare(first, self.run_node(pick, name=["a"])), "pick")

    def test_an_object_counts_by_the_fingerprint_of_its_maker(self):
        def load_with(fingerprint):
            self.node = {"is_changed": [fingerprint]}
            return self.run_node(load)

        for first, second in (("a1f", "b07"), (1.5, 2.5), (math.nan, "a1f"), ({"time": 1}, {"time": 2})):
            self.assertEqual(self.compare(load_with(first), load_with(copy.deepcopy(first))), "")
            self.assertEqual(self.compare(load_with(first), load_with(second)), "load.IS_CHANGED")

    def test_state_from_using_an_object_changes_no_key(self):
        used, unused = (
            self.run_patch(lambda model: model.wrappers.update(cache=types.SimpleNamespace(steps=0))) for _ in range(2)
        )
        before = description.describe_state(used)
        used[0].wrappers["cache"].steps = 20
        self.assertNotEqual(description.describe_state(used), before)
        self.assertEqual(self.compare(*(self.run_node(lambda model: model, model=each) for each in (used, unused))), "")

    def test_the_input_that_a_node_picks_counts(self):
        for make in (load, object):
            inputs = {name: self.run_node(lambda make=make: make()) for name in "ab"}
            first, second = (self.run_node(lambda name=name, **given: given[name], **inputs) for name in "ab")
            self.assertEqual(self.compare(first, second), "<lambda>")

    def test_a_value_that_a_node_sets_in_its_input_counts(self):
        def run(cfg):
            made = self.run_node(lambda: types.SimpleNamespace(cfg=1.0))
            return self.run_node(lambda guider: setattr(guider, "cfg", cfg) or guider, guider=made)

        self.assertEqual((self.compare(run(2.0), run(2.0)), self.compare(run(2.0), run(3.0))), ("", "<lambda>"))

    def test_a_large_input_can_be_freed_and_then_counts_by_a_sample(self):
        videos = [torch.full((2, 1024, 1024), value) for value in (0.0, 0.0, 1.0)]
        freed, equal, other = (self.run_node(lambda video: object(), video=[video]) for video in videos)
        first = weakref.ref(videos.pop(0))
        gc.collect()
        self.assertIsNone(first())
        self.assertEqual((self.compare(freed, equal), self.compare(freed, other)), ("", "<lambda>"))

    def test_a_switch_counts_only_by_its_chosen_input(self):
        def switch(other):
            lazy = {"check_lazy_status": lambda self: []}
            return self.run_node(lambda chosen, other: chosen, lazy, chosen=self.run_node(load), other=other)

        self.assertEqual(self.compare(switch((None,)), switch(self.run_node(load))), "")

    def test_an_object_that_cannot_be_described_fails_no_node_and_has_no_key(self):
        class Broken(list):
            def __iter__(self):
                raise RuntimeError

        with self.assertRaisesRegex(NoKey, "the input value of sample"):
            self.make_key(value=self.run_node(lambda: Broken()))

    def test_a_lineage_keeps_no_model_alive(self):
        patched = self.run_patch(lambda model: None)
        kept = patched.lineage
        model = weakref.ref(patched[0].model)
        del patched
        gc.collect()
        self.assertIsNone(model())
        self.assertTrue(kept.make_key())


class Changes(Traced):
    def test_a_change_of_a_module_counts_until_it_is_undone(self):
        model = self.run_node(load)
        for mode, expected in (("circular", ["patch"]), ("circular", ["patch"]), ("zeros", [])):
            self.run_patch(lambda patched, mode=mode: setattr(patched.model[0], "padding_mode", mode), model)
            self.assertEqual(list(self.tracer.describe_changes(model)), expected)

    def test_a_packs_hook_counts_and_comfyuis_loading_does_not(self):
        def imitate_loading(patched):
            patched.model[0].comfy_cast_weights = True
            patched.model[0].forward = move_to(PACK_FILE, lambda x: x)
            model[0].object_patches_backup["0.forward"] = None

        model = self.run_node(load)
        self.run_patch(imitate_loading, model)
        self.assertEqual(self.tracer.describe_changes(model), {})
        self.run_patch(
            lambda patched: patched.model[0].register_forward_hook(move_to(PACK_FILE, lambda *_: None)), model
        )
        self.assertEqual(list(self.tracer.describe_changes(model)), ["patch"])

    def test_a_callback_of_comfyuis_cache_is_no_replacement(self):
        stock = self.tracer.code.describe()
        with mock.patch.object(comfy.samplers, "callback", caching.BasicCache.get_local, create=True):
            self.assertEqual(self.tracer.code.describe(), stock)

    def test_replaced_functions_count_with_their_closures(self):
        def describe(scale):
            with mock.patch.object(comfy.samplers.CFGGuider, "sample", move_to(PACK_FILE, lambda: scale)):
                return self.tracer.code.describe()

        stock = self.tracer.code.describe()
        differences = [results.find_difference(describe(1), other) for other in (describe(1), describe(2), stock)]
        self.assertEqual(differences, ["", *["comfy.samplers.CFGGuider.sample"] * 2])

    def test_a_scheduler_that_only_comfyui_knows_changes_the_key(self):
        """KSampler would use its first scheduler instead."""
        with mock.patch.object(comfy.samplers.KSampler, "SCHEDULERS", ["simple", "beta57"]):
            own = [self.make_key(scheduler=[name]) for name in ("simple", "beta57")]
        of_child = [self.make_key(scheduler=[name]) for name in ("simple", "beta57")]
        causes = list(map(lineage.find_difference, own, of_child))
        self.assertEqual(causes, ["", "the lookup of the sampler or scheduler beta57"])


class Proxies(Traced):
    def test_a_skipped_node_runs_once_when_comfyui_needs_its_object(self):
        run = mock.AsyncMock(return_value=[["latent"], ["model"]])
        proxy = copy.deepcopy([absent.Absent([absent.SkippedNode(run), 1])])
        self.assertEqual([self.run_node(sample, model=proxy) for _ in range(2)], [[{"model": "model"}]] * 2)
        run.assert_awaited_once()
