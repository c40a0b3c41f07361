# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two processes have equal identities only if their models compute the same steps, and a sampling travels as data."""

import copy
import functools
import gc
import inspect
import types
import unittest
import uuid
import weakref
from unittest import mock

import comfy.clip_vision
import comfy.latent_formats
import comfy.local_flux
import comfy.lora
import comfy.model_base
import comfy.model_patcher
import comfy.samplers
import nodes
import torch
from rig.workflows import DEMO

from comfyui import wire
from comfyui.comfy_internals.host import call_cache
from comfyui.node_outputs.calls import keys, pack_code, results, tracking
from comfyui.node_outputs.calls.keys import NoKey
from comfyui.node_outputs.outputs import lineage, tracer
from comfyui.shared_forward import models, samplings
from comfyui.workers.child.direct_calls import describe_traced_options
from comfyui.workers.protocol import payload

WEIGHT = "diffusion_model.img_in.weight"


@functools.cache
def read_weights():
    tensors, _ = wire.unpack(bytearray(DEMO.read_bytes()))
    return {name: weight for name, weight in tensors.items() if "blocks." not in name or "blocks.0." in name}


def move_to(file, function):
    """Returns a function that counts as defined in another file. This one counts as distorch's."""
    code = function.__code__.replace(co_filename=file)
    return types.FunctionType(code, {"__name__": "nodes"}, None, function.__defaults__, function.__closure__)


def make_scaling(factor):
    return move_to(nodes.__file__, lambda args: args["denoised"] * factor)


def make_foreign():
    return move_to("/custom_nodes/other/nodes.py", lambda *args, **kwargs: None)


def make_foreign_class(name, *bases, **members):
    return type(name, bases, {"__module__": "unloaded_pack", **members})


UnknownNode = make_foreign_class("UnknownNode", RETURN_TYPES=(), FUNCTION="run", run=make_foreign())


class ControlNet:
    __module__ = "comfy.controlnet"

    def __init__(self):
        module = torch.nn.Linear(2, 2)
        module.device = None
        self.control_model_wrapped = comfy.model_patcher.ModelPatcher(module, None, None)
        self.cond_hint_original = torch.ones(1, 3, 8, 8)
        self.cond_hint = self.previous_controlnet = None
        self.strength = 1.0


class Process:
    """Stands for ComfyUI or for a child. Each builds its own model with a LoRA, and a ControlNet."""

    def __init__(self, file="small.safetensors", loader=nodes.UNETLoader, build=lambda model: None):
        self.tracker = tracking.Tracker()
        self.tracer = tracer.Tracer(lambda _: [], dict, keys.Keys(self.tracker))
        self.made = lineage.Lineage("Loader")
        self.made.items.append(file)
        self.loaded = comfy.local_flux.load(read_weights())
        self.network = self.loaded.model.diffusion_model
        self.network.theta = 10_000
        self.network.table = torch.nn.Parameter(torch.ones(2), requires_grad=False)
        build(self.network)
        self.run(loader, lambda: self.loaded, unet_name=file)
        self.model = self.loaded.clone()
        self.difference = torch.ones(256, 64)
        self.model.add_patches({WEIGHT: ("diff", (self.difference,))}, 0.5)
        self.guider = comfy.samplers.CFGGuider(self.model)
        self.control = ControlNet()

    def run(self, cls, function=lambda: None, **inputs):
        """Runs a function as a node of a class, and returns its only output."""
        with self.tracker.following(cls, {name: [value] for name, value in inputs.items()}) as outputs:
            output = function()
            outputs.append([[output]])
        return output

    def receive(self):
        """Returns the models of a sampler's node, which gets them in a pipe."""
        pipe = {"model": self.model, "positive": [[None, {"control": self.control}]]}
        return models.Models(self.tracer, [lineage.trace([pipe], self.made)])

    def find_obstacle(self):
        """Returns why its models have no identity, or ""."""
        try:
            self.receive()
        except NoKey as error:
            return str(error)
        return ""


def set_option(process, **options):
    process.model.model_options["transformer_options"].update(options)


PATCH_CHANGES = {
    "LoRA's strength": lambda p: p.model.patches.update({WEIGHT: [(0.6, *p.model.patches[WEIGHT][0][1:])]}),
    "second LoRA": lambda p: p.model.add_patches({WEIGHT: ("diff", (p.difference,))}, 0.5),
    "model option": lambda p: set_option(p, rope_scale=2.0),
    "block patch": lambda p: p.model.set_model_patch_replace(make_scaling(1.0), "dit", "double_block", 0),
    "object patch": lambda p: p.model.add_object_patch("latent_format", comfy.latent_formats.Flux()),
    "compute type": lambda p: p.model.set_model_compute_dtype(torch.bfloat16),
    "wrapper": lambda p: p.model.add_wrapper_with_key("apply_model", "key", make_scaling(1.0)),
    "weight wrapper": lambda p: p.model.add_weight_wrapper(WEIGHT, make_scaling(1.0)),
    "callback": lambda p: p.model.callbacks.update(on_pre_run=[make_scaling(1.0)]),
    "injection": lambda p: p.model.injections.update(key=[make_scaling(1.0)]),
    "weight hooks": lambda p: p.model.hook_patches.update(hook={WEIGHT: [(1.0, ("diff", ()), 1.0, None, None)]}),
}
MODULE_CHANGES = {
    "table": lambda p: p.network.table.mul_(1.001),
    "theta": lambda p: setattr(p.network, "theta", 3),
    "shift": lambda p: setattr(p.model.model.model_sampling, "shift", 9.0),
    "__class__": lambda p: p.network.double_blocks.__setitem__(0, torch.nn.Identity()),
}


class Identities(unittest.TestCase):
    def compare(self, change=lambda _: None, both=lambda _: None, **loader):
        """Returns the difference between a changed ComfyUI and a child, whose identity has passed the wire."""
        own, child = Process(**loader), Process()
        both(own)
        both(child)
        change(own)
        sent = payload.decode(payload.encode(child.receive().identity, "an identity"))
        identity = own.receive().identity
        return models.find_other_model(identity, sent) or models.find_other_code(identity, sent)

    def test_two_processes_have_one_identity_whatever_their_loader(self):
        self.assertEqual(self.compare(), "")
        self.assertEqual(self.compare(loader=UnknownNode), "")

    def test_other_inputs_of_a_node_are_a_difference(self):
        self.assertEqual(self.compare(file="other.safetensors"), "another result of Loader")

    def test_a_patch_of_the_cached_model_is_a_difference(self):
        changes = {
            **PATCH_CHANGES,
            "LoRA's values": lambda p: p.difference.mul_(2),
            "hint": lambda p: p.control.cond_hint_original.mul_(2),
        }
        for name, change in changes.items():
            with self.subTest(name):
                self.assertIn("other patches", self.compare(change))
                self.assertEqual(self.compare(both=change), "")

    def test_a_changed_weight_or_module_is_a_difference(self):
        for name, change in MODULE_CHANGES.items():
            with self.subTest(name):
                self.assertIn(name, self.compare(change))

    def test_loading_a_model_in_a_packs_node_is_no_difference(self):
        def load(process):
            process.model.backup["diffusion_model.table"] = types.SimpleNamespace(weight=process.network.table.clone())
            process.network.table.add_(1)
            process.network.comfy_cast_weights = True
            process.control.cond_hint = torch.zeros(2)

        self.assertEqual(
            self.compare(lambda p: p.run(UnknownNode, lambda: load(p), model=p.model, hook=UnknownNode())), ""
        )

    def test_a_changed_constant_or_another_function_of_comfyui_is_a_difference(self):
        changes = [
            (comfy.local_flux, "AXES", (56, 56, 16)),
            (comfy.samplers, "join", comfy.samplers.fits),
            (comfy.local_flux.Model, "apply_model", comfy.model_base.BaseModel.extra_conds),
        ]
        expected = Process().receive().identity
        for owner, name, value in changes:
            with self.subTest(name), mock.patch.object(owner, name, value, create=True):
                label = models.find_other_code(Process().receive().identity, expected)
                self.assertTrue(label.endswith(f".{name}"), label)

    def test_replaced_code_gives_no_identity_until_it_is_restored(self):
        slots = [
            (comfy.samplers, "_calc_cond_batch"),
            (comfy.samplers, "torch"),
            (comfy.latent_formats.Flux, "process_out"),
            (comfy.model_base.BaseModel, "apply_model"),
            (comfy.lora, "calculate_weight"),
            (torch, "zeros_like"),
        ]
        process = Process()
        process.receive()
        for owner, name in slots:
            with self.subTest(name):
                replacement = UnknownNode() if name == "torch" else make_foreign()
                with mock.patch.object(owner, name, replacement):
                    self.assertIn(name, process.find_obstacle())
                self.assertEqual(process.find_obstacle(), "")

    def test_only_a_known_loader_may_bring_a_packs_layers_and_hooks(self):
        layer = make_foreign_class("Layer", torch.nn.Module)
        for build in (lambda m: setattr(m, "extra", layer()), lambda m: m.register_forward_hook(make_foreign())):
            self.assertEqual(Process(build=build).find_obstacle(), "")
            self.assertIn("another pack's", Process(loader=UnknownNode, build=build).find_obstacle())
        config = make_foreign_class("Config")()
        process = Process(loader=UnknownNode)
        process.model.model.model_config = config
        self.assertEqual(process.find_obstacle(), "")
        process.network.register_forward_hook(make_foreign())
        self.assertIn("another pack's", process.find_obstacle())

    def test_a_packs_controlnet_gives_no_identity(self):
        process = Process()
        process.control = make_foreign_class("Advanced", ControlNet)()
        self.assertEqual(process.find_obstacle(), "another pack's Advanced")

    def test_an_identity_keeps_no_model_alive(self):
        process = Process()
        kept = process.tracer, process.receive().identity
        references = [weakref.ref(process.model.model), weakref.ref(process.difference)]
        del process
        gc.collect()
        self.assertEqual([reference() for reference in references], [None] * 2, kept[0])


class ChangesInsideTheNode(unittest.TestCase):
    def test_a_clone_with_only_outer_options_is_the_received_model(self):
        process = Process()
        received = process.receive()
        clone = process.model.clone()
        clone.model_options["denoise_mask_function"] = make_foreign()
        self.assertEqual((received.find_index(clone, clone.model_options), received.have_changed()), (0, False))

    def test_a_further_patch_or_another_model_is_not(self):
        for name, change in {**PATCH_CHANGES, "model": lambda p: setattr(p, "model", Process().model)}.items():
            with self.subTest(name):
                process = Process()
                received = process.receive()
                change(process)
                self.assertIsNone(received.find_index(process.model, process.model.model_options))

    def test_a_received_controlnet_that_gets_another_hint_is_noticed(self):
        for change in (
            lambda control: setattr(control, "cond_hint_original", torch.ones(1, 3, 8, 8)),
            lambda control: control.extra_args.update(mode=1),
        ):
            process = Process()
            process.control.extra_args = {}
            received = process.receive()
            self.assertFalse(received.have_changed())
            change(process.control)
            self.assertTrue(received.have_changed())

    def test_a_changed_weight_or_module_is_noticed(self):
        for name, change in MODULE_CHANGES.items():
            with self.subTest(name):
                process = Process()
                received = process.receive()
                change(process)
                self.assertTrue(received.have_changed())


class Samplings(unittest.TestCase):
    def send(self, own, conditions):
        """Returns a child, and the sampling that it gets."""
        received = own.receive()
        own.guider.original_conds = conditions
        arguments = {"noise": torch.ones(2), "latent_image": torch.zeros(2), "sigmas": torch.ones(3), "seed": 7}
        call = call_cache.Call(
            keys.SAMPLING, comfy.samplers.CFGGuider.sample, (own.guider,), {**arguments, "sampler": 1}
        )
        child = Process()
        sent = payload.decode(payload.encode(samplings.pack(call, received, 0), "a sampling"))
        return child, samplings.unpack(sent, child.receive())

    def test_a_child_gets_the_conditions_and_the_cropped_hint_for_its_own_models(self):
        own = Process()
        cropped = copy.copy(own.control)
        cropped.cond_hint_original = torch.zeros(1, 3, 4, 4)
        cropped.previous_controlnet = own.control
        embedding = comfy.clip_vision.Output()
        embedding.image_embeds = torch.ones(3)
        positive = {"uuid": uuid.uuid4(), "control": cropped, "area": (1, 2), "clip_vision_output": embedding}
        child, call = self.send(own, {"positive": [positive], "negative": [{"control": cropped}]})
        guider = call.args[0]
        (got,), (negative,) = guider.original_conds.values()
        self.assertEqual((guider.model_patcher, call.kwargs["seed"]), (child.model, 7))
        self.assertEqual((got["uuid"], got["area"]), (positive["uuid"], (1, 2)))
        self.assertEqual(got["clip_vision_output"].image_embeds.tolist(), [1, 1, 1])
        self.assertIs(got["control"], negative["control"])
        self.assertIs(got["control"].control_model_wrapped, child.control.control_model_wrapped)
        self.assertTrue(got["control"].cond_hint_original.equal(cropped.cond_hint_original))
        self.assertTrue(got["control"].previous_controlnet.cond_hint_original.equal(own.control.cond_hint_original))

    def test_a_child_gets_the_hints_that_a_node_has_prepared_or_written_into(self):
        own = Process()
        own.control.cond_hint = torch.full((2,), 3.0)
        own.control.cond_hint_original.mul_(0.5)
        _, call = self.send(own, {"positive": [{"control": own.control}]})
        control = call.args[0].original_conds["positive"][0]["control"]
        self.assertEqual((control.cond_hint.tolist(), control.cond_hint_original.max()), ([3, 3], 0.5))

    def test_any_other_object_is_named(self):
        for condition, name in (({"hooks": UnknownNode()}, "hooks"), ({"control": ControlNet()}, "a ControlNet")):
            self.assertRaisesRegex(NoKey, name, self.send, Process(), {"positive": [condition]})


class CompiledModels(unittest.TestCase):
    def test_only_options_and_patches_discard_graphs(self):
        def set_closure(factor):
            return lambda p: set_option(p, patch=move_to("/custom_nodes/other/nodes.py", lambda: factor))

        process = Process()
        self.assertEqual(describe_traced_options(process.guider), "")
        process.model.add_wrapper_with_key("apply_model", "torch.compile", make_scaling(1.0))
        set_closure(1.0)(process)
        changes = {
            **PATCH_CHANGES,
            "closure": set_closure(0.9),
            "guider's own options": lambda p: setattr(p.guider, "model_options", {"transformer_options": {"a": 1}}),
            "text": lambda p: p.guider.inner_set_conds({"positive": [[torch.ones(2), {}]]}),
        }
        for name in (
            "model option",
            "block patch",
            "closure",
            "wrapper",
            "guider's own options",
            "text",
            "second LoRA",
        ):
            with self.subTest(name):
                before = describe_traced_options(process.guider)
                changes[name](process)
                self.assertEqual(describe_traced_options(process.guider) == before, name in ("text", "second LoRA"))


class ChangedModels(unittest.TestCase):
    """ComfyUI and a child load a model again if a node may have changed it."""

    def test_a_node_that_changes_a_model_or_passes_it_to_a_packs_code_is_noticed(self):
        def write(process):
            process.network.table.add_(1)

        for name, (cls, change, make_inputs) in {
            "model": (UnknownNode, write, lambda p: {"model": p.loaded}),
            "pipe": (UnknownNode, write, lambda p: {"pipe": {"pipe": (1, [p.loaded.clone()])}}),
            "guider": (UnknownNode, write, lambda p: {"guider": p.guider}),
            "closure": (UnknownNode, write, lambda p: {"patch": make_scaling(p.model)}),
            "LoRA": (UnknownNode, lambda p: p.difference.add_(1), lambda p: {"model": p.model}),
            "hook": (nodes.KSampler, lambda p: None, lambda p: {"model": p.model, "hook": UnknownNode()}),
            "own node": (nodes.ModelComputeDtype, MODULE_CHANGES["theta"], lambda p: {"model": p.model}),
        }.items():
            with self.subTest(name):
                process = Process()
                self.assertFalse(process.tracker.may_have_changed_model())
                process.run(cls, functools.partial(change, process), **make_inputs(process))
                self.assertTrue(process.tracker.may_have_changed_model())

    def test_a_packs_node_that_only_patches_a_clone_changes_nothing(self):
        process = Process()
        patches = {WEIGHT: ("diff", (process.difference,))}
        process.run(UnknownNode, lambda: process.model.clone().add_patches(patches, 1.0), model=process.model)
        self.assertTrue(process.tracker.are_unchanged([process.model.model]))

    def test_a_wildcard_output_without_a_hash_changes_nothing(self):
        process = Process()
        wildcard = type("AnyType", (str,), {"__eq__": lambda *_: True})("*")
        with mock.patch.object(nodes.ModelComputeDtype, "RETURN_TYPES", (wildcard,)):
            process.run(nodes.ModelComputeDtype, model=process.model)
        self.assertFalse(process.tracker.may_have_changed_model())

    def test_a_model_that_is_loaded_again_for_compiling_keeps_its_history(self):
        process = Process()
        process.loaded.is_dynamic = lambda: True
        again = comfy.local_flux.load(read_weights())
        again.parent = process.loaded
        process.run(nodes.ModelComputeDtype, lambda: again, model=process.loaded)
        self.assertTrue(process.tracker.are_unchanged([again.model]))


class RoundedArguments(unittest.TestCase):
    def find_difference(self, **changes):
        def sample(guider, sigmas, noise, latent_image):
            pass

        def read(arguments):
            tensors = {name: torch.as_tensor(values) for name, values in arguments.items()}
            return results.read_rounded(call_cache.Call(keys.SAMPLING, sample, (None,), tensors))

        usual = {"sigmas": [14.6, 0.03, 0.0], "noise": [2.0, 0.0], "latent_image": [0.0, 0.0]}
        return results.find_other_rounded(read({**usual, **changes}), read(usual))

    def test_sigmas_may_differ_only_in_their_last_bits(self):
        rounded = torch.nextafter(torch.tensor([14.6, 0.03, 0.0]), torch.tensor(0.0))
        self.assertEqual(self.find_difference(sigmas=rounded), "")
        for sigmas in ([14.6, 0.030001, 0.0], [14.6, 0.03, 1e-9]):
            self.assertEqual(self.find_difference(sigmas=sigmas), "other sigmas")

    def test_noise_and_latent_may_differ_only_in_their_last_bits(self):
        for name, values, difference in (
            ("noise", [2.0000002, 1e-7], ""),
            ("noise", [2.0, 1e-5], "other noise"),
            ("noise", [float("inf"), 0.0], "other noise"),
            ("latent_image", [0.0, 1e-9], "another latent"),
        ):
            self.assertEqual(self.find_difference(**{name: values}), difference)


class PackCode(unittest.TestCase):
    def wrap(self, original, body):
        """Returns a pack's wrapper with the parameters of a function. In its body, {call} calls that function."""
        signature = inspect.signature(original)
        call = f"original({', '.join(signature.parameters)})"
        lines = "".join(f"\n        {line}" for line in body.format(call=call).split("; "))
        source = f"def wrap(original, cls):\n    def forward{signature}:{lines}\n    return forward"
        names = {"__name__": "other"}
        exec(compile(source, "/custom_nodes/other/nodes.py", "exec"), names)
        return functools.wraps(original)(names["wrap"](original, types.SimpleNamespace()))

    def test_only_a_wrapper_that_passes_everything_on_does_not_count(self):
        def original(self, x, options=None):
            return x

        for body, is_removed in {
            "return {call}": True,
            "cls.options = options; return {call}": True,
            "return 2 * {call}": False,
            "x = x[:1]; return {call}": False,
            "self.options = options; return {call}": False,
            "options.clear(); return {call}": False,
            "return original(self, options, x)": False,
            "return cls(self, x, options)": False,
        }.items():
            self.assertEqual(pack_code.remove_wrappers(self.wrap(original, body)) is original, is_removed, body)
        other_default = self.wrap(original, "return {call}")
        other_default.__defaults__ = (1,)
        self.assertIs(pack_code.remove_wrappers(other_default), other_default)

    def test_a_packs_sampler_may_only_hand_its_model_to_one_of_comfyuis(self):
        def stock(model, x, sigmas, noise=None):
            pass

        stock = move_to(comfy.samplers.__file__, stock)
        for original, body, is_accepted in (
            (stock, "noise = noise or x; return {call}", True),
            (torch.no_grad()(stock), "return {call}", True),
            (stock, "model.inner_model.cfg = 2; return {call}", False),
            (stock, "change = lambda: model; return {call}", False),
            (stock, "return original(model.inner_model, x, sigmas)", False),
            (move_to("/custom_nodes/other/loops.py", stock), "return {call}", False),
        ):
            self.assertEqual(pack_code.only_hands_over_model(self.wrap(original, body)), is_accepted, body)

    def test_such_a_wrapper_of_a_models_code_keeps_its_key(self):
        original = comfy.latent_formats.Flux.process_out
        for body, has_key in (("cls.model = self; return {call}", True), ("return 2 * {call}", False)):
            with mock.patch.object(comfy.latent_formats.Flux, "process_out", self.wrap(original, body)):
                self.assertEqual(not Process().find_obstacle(), has_key)

    def test_comfyuis_node_is_its_own_until_a_pack_wraps_or_extends_it(self):
        self.assertTrue(pack_code.is_own_node(nodes.KSampler))
        self.assertFalse(pack_code.is_own_node(make_foreign_class("Derived", nodes.KSampler)))
        with mock.patch.object(nodes.KSampler, "run", functools.wraps(nodes.KSampler.run)(make_foreign())):
            self.assertFalse(pack_code.is_own_node(nodes.KSampler))
