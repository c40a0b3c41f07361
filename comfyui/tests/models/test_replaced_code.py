# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replaced classes, methods and functions take effect. tests/real/classes/replaced_cases.py has ComfyUI's models."""

import contextlib
import copy
import functools
import inspect
import pathlib
import sys
import tempfile
import types
import unittest
import weakref
from unittest import mock

import case
import comfy.model_management
import server
import torch
from comfy import image_vae, model_base
from local_forwards import LocalForwards
from real.other_pack import foreign, halved, replace_class
from test_lora import LoRAAdapter

from comfyui.comfy_internals.host import provenance
from comfyui.errors import NeedsLocalModel
from comfyui.split_model import recording
from comfyui.split_model.forwards.runs import Run
from comfyui.split_model.models import diffusion, parts, vae_batches
from comfyui.split_model.recording import headers, loading, overrides
from models import test_recorded
from models.test_recorded import LAYER, SmallModel
from models.test_recorder import noise


class Model(case.Connected):
    run_loader = test_recorded.Recorded.run_loader

    def setUp(self):
        super().setUp()
        self.tensors = {t["name"]: noise(*t["shape"]) / 8 for t in server.tensors(True)}
        self.backend = test_recorded.Backend(self.cluster)
        self.enterContext(mock.patch.object(headers, "get", return_value={"id": "m1"}))
        self.enterContext(mock.patch.object(diffusion, "_run_loader", lambda *args: self.run_loader(*args)))
        self.enterContext(mock.patch.object(diffusion, "_deployment", return_value=self.backend))

    def load_model(self, is_recorded=False):
        model = self.load("tiny", "f32")
        if is_recorded:
            model.set_model_patch(lambda h, sigma: h, "double_block")
        return model

    def assert_halved(self, model):
        reference = self.load_model()
        reference.set_model_patch(lambda h, sigma: h * 0.5, "double_block")
        got = self.sample(model, steps=1)
        with mock.patch.object(SmallModel, "forward", FORWARD):
            torch.testing.assert_close(got, self.sample(reference, steps=1))

    def test_replacements_take_effect_in_both_forms(self):
        def instance(model, inner):
            inner.forward = halved(inner.forward)

        def subclass(model, inner):
            replace_class(inner)

        def subclass_with_saved_method(model, inner):
            saved = inner.forward
            replace_class(inner, change=lambda _: halved(lambda own, *args, **kwargs: saved(*args, **kwargs)))

        def own_class(model, inner):
            stack.enter_context(mock.patch.object(SmallModel, "forward", halved(FORWARD)))

        def shallow_copy(model, inner):
            model.model.diffusion_model = twin = copy.copy(inner)
            replace_class(twin)

        def weight(model, inner):
            inner.final_layer.linear.weight.data = inner.final_layer.linear.weight * 0.5

        for change in (instance, subclass, subclass_with_saved_method, own_class, shallow_copy, weight):
            for is_recorded in (False, True):
                with self.subTest(change.__name__, is_recorded=is_recorded), contextlib.ExitStack() as stack:
                    stack.enter_context(torch.inference_mode())
                    model = self.load_model(is_recorded)
                    change(model, model.model.diffusion_model)
                    self.assert_halved(model)
        self.assertEqual(self.server.forwards, [])

    def test_a_saved_method_calls_the_class_that_it_was_saved_from(self):
        model = self.load_model()
        inner = model.model.diffusion_model
        replace_class(inner)
        inner.forward = functools.partial(inner.forward)
        replace_class(inner)
        self.assert_halved(model)

    def test_a_restored_class_keeps_the_hand_written_graph(self):
        model = self.load_model()
        replace_class(model.model.diffusion_model)
        model.model.diffusion_model.__class__ = SmallModel
        self.assertEqual(model.forms.watch.changes(), {})

    def test_a_class_that_was_patched_before_loading_and_then_restored(self):
        with mock.patch.object(SmallModel, "forward", functools.wraps(FORWARD)(halved(FORWARD))):
            model = self.load_model()
            with self.assertLogs("distorch", "INFO") as logs:
                self.assert_halved(model)
        self.assertIn("because of the replaced SmallModel.forward", logs.output[0])
        self.sample(model, steps=1)
        self.assertEqual(len(self.server.forwards), 1)

    def test_a_class_that_is_patched_only_during_a_step(self):
        def wrapper(apply, args):
            with mock.patch.object(SmallModel, "forward", halved(FORWARD)):
                return apply(*args)

        model = self.load_model()
        model.model_options["model_function_wrapper"] = wrapper
        self.assert_halved(model)

    def test_a_module_that_was_patched_while_loading(self):
        def run_loader(*args):
            model = self.run_loader(*args)
            model.diffusion_model.img_in.forward = halved(id)
            return model

        with mock.patch.object(diffusion, "_run_loader", run_loader):
            self.sample(self.load_model(), steps=1)
        self.assertEqual(self.server.forwards, [])

    def test_changes_below_the_root_select_the_recorded_form(self):
        for reason, change in {
            "changed class of img_in": lambda inner: replace_class(inner.img_in),
            "changed parameters of": lambda inner: inner.half().float(),
            "changed default_ref_method of params": lambda inner: setattr(inner.params, "default_ref_method", "uxo"),
        }.items():
            model = self.load_model()
            change(model.model.diffusion_model)
            with self.assertLogs("distorch", "INFO") as logs:
                self.sample(model, steps=1)
            self.assertIn(reason, logs.output[0])

    def test_a_replacement_made_during_a_recorded_sampling_stays_in_effect(self):
        model = self.load_model()
        patched = model.clone()
        patched.set_model_patch(lambda h, sigma: replace_class(model.model.diffusion_model) or h, "double_block")
        self.sample(patched, steps=1)
        self.assert_halved(model)

    def test_replaced_code_sees_all_rows(self):
        model = self.load_model()
        model.forms.records_apart = True
        with mock.patch.object(SmallModel, "forward", halved(FORWARD)):
            self.sample(model, cfg=2.0, steps=1, batch=2)
        self.assertEqual(len(self.backend.graphs), 1)

    def test_extra_conds_of_a_replaced_class(self):
        model = self.load_model()
        replace_class(model.model, "extra_conds", lambda _: lambda own, **kwargs: {"replaced": 1})
        self.assertEqual(model.model.extra_conds(), {"replaced": 1})

    def test_a_direct_call_has_the_loras_of_the_loaded_model(self):
        model, up, down = self.load_model(), torch.ones(server.HIDDEN, 2), torch.ones(2, 64)
        model.add_patches({LAYER: LoRAAdapter(up, down)})
        with (
            mock.patch.object(comfy.model_management, "loaded_models", return_value=[model]),
            mock.patch.object(SmallModel, "forward_orig", lambda own, x: x @ own.img_in.weight.T),
        ):
            out = model.model.diffusion_model.forward_orig(torch.ones(1, 64))
        torch.testing.assert_close(out[0], (self.tensors["img_in.weight"] + up @ down).sum(1))
        self.assertEqual(model.forms.watch.changes(), {})

    def test_the_prefix_cache_stays_off_in_the_recorded_form(self):
        class Cached(SmallModel, model_base.QwenImage21Model):
            pass

        with mock.patch.object(test_recorded, "SmallModel", Cached):
            model = self.load_model(is_recorded=True)
        model.model.__class__ = model_base.QwenImage21  # resets the cache, which the double answers with an error
        self.sample(model, steps=1)
        self.assertFalse(model.model.diffusion_model.can_cache_prefix({}))

    def test_a_wrapper_that_changes_prepared_text_needs_the_recorded_form(self):
        with mock.patch.multiple(model_base, Flux=model_base.Flux3), \
                mock.patch.object(test_recorded, "SmallModel", Preparing):
            model = self.load_model()
        for scale, graphs in ((1, 0), (2, 1)):
            model.model_options["model_function_wrapper"] = lambda apply, args, scale=scale: apply(
                *args[:2], {**args[2], "txt_states": args[2]["txt_states"] * scale}
            )
            self.sample(model, steps=1)
            self.assertEqual((len(self.server.forwards), len(self.backend.graphs)), (1, graphs))

    def test_text_that_is_changed_without_a_wrapper_needs_the_recorded_form(self):
        with (
            mock.patch.multiple(model_base, Flux=model_base.Flux3),
            mock.patch.object(test_recorded, "SmallModel", Preparing),
        ):
            remote = self.load_model().remote
        remote.run = Run()
        text, _ = remote.preprocess_conds(noise(1, 2, 3))
        with self.assertRaisesRegex(NeedsLocalModel, "a node that changes the prepared text"):
            remote.forward(noise(1, 4), noise(1), text.mul_(2))


FORWARD = SmallModel.forward


class Preparing(SmallModel):
    flow_map = False

    def preprocess_conds(self, context, ref_latents):
        return context.tanh(), None

    def forward(self, x, timestep, context, txt_states, **kwargs):
        return super().forward(x, timestep, txt_states, **kwargs)


LAYERS = """
import torch

THETA = 10**4
AXES = [1, 2]
EPS = 1e-6
COMPUTED = abs(THETA)
CACHE = {}

def rotate(x): return CACHE.setdefault(x, torch.cos(x * THETA * COMPUTED).sum(AXES).to(x))
def unused(x): return x
def attend(x): return torch.nn.functional.silu(rotate(x))

class Block(torch.nn.Module):
    scale = 1.0
    def __init__(self): self.eps = EPS
    def forward(self, x): return self.mix(x) * self.scale
    def mix(self, x): return attend(x)
"""


class Functions(unittest.TestCase):
    def setUp(self):
        self.layers = types.ModuleType("comfy.ldm.layers")
        self.layers.__file__ = f"{self.enterContext(tempfile.TemporaryDirectory())}/layers.py"
        pathlib.Path(self.layers.__file__).write_text(LAYERS)
        exec(compile(LAYERS, model_base.__file__, "exec"), vars(self.layers))
        self.enterContext(mock.patch.dict(sys.modules, {self.layers.__name__: self.layers}))

    def watch(self):
        return provenance.CodeWatch([self.layers.Block])

    def test_reachable_code_counts_before_and_after_loading(self):
        of_torch = (torch.nn.functional, "silu"), (torch, "cos"), (torch.Tensor, "sum"), (torch.Tensor, "__mul__")
        for owner, name in ((self.layers, "rotate"), (self.layers.Block, "mix"), *of_torch):
            earlier = self.watch()
            with mock.patch.object(owner, name, functools.partial(halved(getattr(owner, name)))):
                for watch in (earlier, self.watch()):
                    self.assertEqual(watch.find_replaced(), [f"the replaced {owner.__name__}.{name}"])
            self.assertEqual(earlier.find_replaced(), [])

    def test_constants_bodies_and_other_functions_of_comfyui(self):
        watch = self.watch()
        self.assertEqual(watch.find_replaced(), [])
        self.layers.attend.__code__ = foreign(lambda x: x).__code__
        self.assertEqual(len(watch.find_replaced()), 1)
        self.layers.Block.scale, self.layers.rotate = 2.0, self.layers.unused
        self.assertEqual(len(watch.find_replaced()), 3)

    def test_constants_count_before_and_after_loading(self):
        earlier = self.watch()
        self.layers.THETA = self.layers.AXES[0] = self.layers.Block.scale = 3
        self.layers.EPS = self.layers.COMPUTED = self.layers.CACHE[0] = 3
        for watch, other in ((earlier, "COMPUTED"), (self.watch(), "EPS")):
            self.assertCountEqual([n.split(".")[-1] for n in watch.find_replaced()], ["THETA", "AXES", "scale", other])

    def test_unreachable_code_does_not_count(self):
        earlier = self.watch()
        self.layers.unused = self.layers.Block.cached_forward = halved(id)
        self.assertEqual(earlier.find_replaced() + self.watch().find_replaced(), [])

    def test_the_attention_override_keeps_the_function_of_another_pack(self):
        self.assertEqual(loading._attend(halved(abs), -4), 2)


class Layer(torch.nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.weight = weight

    def forward(self, x):
        return self.weight @ x


class Autoencoder(torch.nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.decoder, self.device, self.shift = Layer(weight), None, 0.0

    def decode(self, x):
        return self.decoder(x) + self.shift


def mixing_rows(function):
    return foreign(lambda *args: function(*args).cumsum(0))


class Parts(unittest.TestCase):
    def setUp(self):
        self.enterContext(torch.inference_mode())
        self.enterContext(mock.patch.object(vae_batches, "largest_memory", return_value=1 << 30))
        self.cluster, self.weight, self.x = LocalForwards(self), noise(3, 3, seed=9), noise(6, 3, 4)

    def load(self):
        vae = image_vae.VAE(Autoencoder(self.cluster.backend.weights("vae", {"weight": self.weight})["weight"]))
        parts.connect_vae(vae, self.cluster.deployment)
        return vae

    def test_replacements_take_effect_and_see_all_rows(self):
        changes = (
            lambda m: replace_class(m, "decode", mixing_rows),
            lambda m: replace_class(m.decoder, "forward", mixing_rows),
            lambda m: setattr(m, "decode", mixing_rows(m.decode)),
            lambda m: setattr(m, "decode", mixing_rows(m.decoder)),
            lambda m: m.decoder.register_forward_hook(lambda module, args, out: out.cumsum(0)),
            lambda m: self.enterContext(mock.patch.object(Autoencoder, "decode", mixing_rows(Autoencoder.decode))),
        )
        for i, change in enumerate(changes):
            with self.subTest(i):
                change((vae := self.load()).first_stage_model)
                torch.testing.assert_close(vae.decode(self.x), (self.weight @ self.x).cumsum(0))
                self.assertEqual(len(self.cluster.sent), i + 1)

    def test_a_temporal_decoder_of_comfyui_gets_one_call(self):
        with mock.patch.object(Layer, "__module__", "comfy.ldm.modules.temporal_ae"):
            self.load().decode(self.x)
        self.assertEqual(len(self.cluster.sent), 1)
        self.load().decode(self.x)
        self.assertEqual((len(self.cluster.sent), max(self.cluster.in_flight)), (7, 4))

    def test_an_override_of_this_pack_keeps_images_apart(self):
        with mock.patch.object(image_vae.VAE, "decode", image_vae.VAE.decode):
            image_vae.VAE.decode = overrides._switch(image_vae.VAE.decode, recording.is_recording, None)
            self.load().decode(self.x)
        self.assertEqual(max(self.cluster.in_flight), 4)

    def test_frames_that_fit_nowhere_are_split_with_a_warning(self):
        vae = self.load()
        replace_class(vae.first_stage_model, "decode", mixing_rows)
        self.cluster.fits = lambda graphs: all(graph.outputs[0].shape[0] <= 4 for graph in graphs)
        with self.assertLogs("distorch", "WARNING") as logs:
            got = vae.decode(self.x)
        torch.testing.assert_close(got, torch.cat([(self.weight @ x).cumsum(0) for x in self.x.split(4)]))
        self.assertIn("at most 4 of 6 frames", logs.output[0])
        self.assertEqual(len(self.cluster.sent), 3)

    def test_other_callers_see_the_memory_of_the_cluster(self):
        self.assertEqual(self.load().patcher.get_free_memory(None), 1 << 30)

    def test_a_replaced_method_runs_once_for_each_tile(self):
        vae = self.load()
        vae.first_stage_model.decode = decode = mock.Mock(side_effect=vae.first_stage_model.decode)
        vae.decode_tiled_(noise(1, 3, 20), tiles=(6,))
        self.assertEqual(decode.call_count, 4)

    def test_a_copy_has_its_own_attributes(self):
        vae = self.load()
        for twin in (copy.copy(vae.first_stage_model), copy.deepcopy(vae).first_stage_model):
            twin.shift = 1.0
            torch.testing.assert_close(twin.decode(self.x), vae.decode(self.x) + 1)

    def test_wrapped_methods_keep_their_signature_and_form_no_cycle(self):
        module = self.load().first_stage_model
        self.assertEqual(str(inspect.signature(module.decode)), "(x)")
        reference = weakref.ref(module)
        del module
        self.assertIsNone(reference())

    def test_an_alpha_channel_is_named(self):
        kernel = recording.weight("net", "kernel", (8, 3, 3, 3), torch.float32)
        with self.assertRaisesRegex(RuntimeError, "expects 3 channels, but its input has 4; remove the image's alpha"):
            recording.trace(torch.nn.functional.conv2d, torch.ones(1, 4, 8, 8), kernel)
