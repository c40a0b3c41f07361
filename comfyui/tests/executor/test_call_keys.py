# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The key of a model call changes with each part of that call, and is missing where it could overlook a change."""

import copy
import functools
import gc
import inspect
import types
import unittest
import weakref
from unittest import mock

import comfy.latent_formats
import comfy.local_flux
import comfy.lora
import comfy.model_base
import comfy.model_patcher
import comfy.samplers
import comfy.sd
import nodes
import torch
from rig.workflows import DEMO

from comfyui import wire
from comfyui.comfy_internals.host import call_cache
from comfyui.node_outputs.calls import keys, pack_code, results, surroundings, tracking
from comfyui.node_outputs.calls.description import NoKey
from comfyui.workers.child.direct_calls import describe_traced_options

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


class Process:
    """Stands for ComfyUI or for a child. Each builds its own objects for one sampling and one decoding."""

    def __init__(self, file="small.safetensors", stamp=1):
        self.tracker = tracking.Tracker(lambda _: stamp)
        self.keys = keys.Keys(self.tracker)
        self.loaded = self.run(nodes.UNETLoader, lambda: comfy.local_flux.load(read_weights()), unet_name=file)
        self.vae = self.run(nodes.VAELoader, self._make_vae, vae_name="ae.safetensors")
        self.model = self.loaded.clone()
        self.difference = torch.zeros(256, 64)
        self.model.add_patches({WEIGHT: ("diff", (self.difference,))}, 0.5)
        self.model.model_options["sampler_post_cfg_function"] = [make_scaling(1.0)]
        self.guider = comfy.samplers.CFGGuider(self.model)
        self.text = torch.ones(1, 5, 64)
        self.options = {"pooled_output": torch.ones(1, 64)}
        self.guider.inner_set_conds({"positive": [[self.text, self.options]], "negative": []})
        self.arguments = {
            "noise": torch.ones(1, 16, 4, 4),
            "latent_image": torch.zeros(1, 16, 4, 4),
            "sampler": comfy.samplers.sampler_object("euler"),
            "sigmas": torch.tensor([1.0, 0.5, 0.0]),
            "seed": 1,
        }

    @staticmethod
    def _make_vae():
        vae = comfy.sd.VAE({"weight": torch.eye(4), "bias": torch.zeros(4)})
        vae.upscale_ratio = 8
        return vae

    def run(self, cls, function=lambda: None, **inputs):
        """Runs a function as a node of a class, and returns its only output."""
        with self.tracker.following(cls, {name: [value] for name, value in inputs.items()}) as outputs:
            output = function()
            outputs.append([[output]])
        return output

    def find_obstacle(self):
        """Returns why its sampling has no key, or ""."""
        try:
            self.keys.compute(self.sampling)
        except NoKey as error:
            return str(error)
        return ""

    @property
    def sampling(self):
        return call_cache.Call(keys.SAMPLING, comfy.samplers.CFGGuider.sample, (self.guider,), self.arguments)

    @property
    def decoding(self):
        return call_cache.Call("VAE.decode", comfy.sd.VAE.decode, (self.vae, self.arguments["noise"]), {})


def set_option(process, **options):
    process.model.model_options["transformer_options"].update(options)


DATA_CHANGES = {
    "seed": lambda p: p.arguments.update(seed=2),
    "noise's shape": lambda p: p.arguments.update(noise=torch.ones(1, 16, 2, 8)),
    "latent's shape": lambda p: p.arguments.update(latent_image=torch.zeros(1, 16, 2, 8)),
    "latent's type": lambda p: p.arguments.update(latent_image=torch.zeros(1, 16, 4, 4, dtype=torch.int32)),
    "mask": lambda p: p.arguments.update(denoise_mask=torch.ones(1, 1, 4, 4)),
    "text": lambda p: p.text.view(-1)[100:101].zero_(),
    "pooled text": lambda p: p.options["pooled_output"].zero_(),
}
OTHER_CHANGES = {
    "steps": lambda p: p.arguments.update(sigmas=torch.tensor([1.0, 0.0])),
    "sampler": lambda p: p.arguments.update(sampler=comfy.samplers.sampler_object("heun")),
    "sampler's option": lambda p: p.arguments["sampler"].extra_options.update(eta=0.5),
    "cfg": lambda p: setattr(p.guider, "cfg", 2.0),
    "guider's own options": lambda p: setattr(p.guider, "model_options", {"transformer_options": {"a": 1}}),
    "guidance": lambda p: p.options.update(guidance=3.5),
    "negative": lambda p: p.guider.original_conds.update(negative=[[None, {}]]),
    "LoRA's value": lambda p: p.difference.view(-1)[1234:1235].add_(1e-6),
    "LoRA's strength": lambda p: p.model.patches.update({WEIGHT: [(0.6, *p.model.patches[WEIGHT][0][1:])]}),
    "second LoRA": lambda p: p.model.add_patches({WEIGHT: ("diff", (p.difference,))}, 0.5),
    "closure": lambda p: p.model.model_options.update(sampler_post_cfg_function=[make_scaling(0.9)]),
    "removed option": lambda p: p.model.model_options.pop("sampler_post_cfg_function"),
    "model option": lambda p: set_option(p, rope_scale=2.0),
    "block patch": lambda p: p.model.set_model_patch_replace(make_scaling(1.0), "dit", "double_block", 0),
    "object patch": lambda p: p.model.add_object_patch("latent_format", comfy.latent_formats.Flux()),
    "compute type": lambda p: p.model.set_model_compute_dtype(torch.bfloat16),
    "wrapper": lambda p: p.model.add_wrapper_with_key("apply_model", "key", make_scaling(1.0)),
    "weight wrapper": lambda p: p.model.add_weight_wrapper(WEIGHT, make_scaling(1.0)),
    "callback": lambda p: p.model.callbacks.update(on_pre_run=[make_scaling(1.0)]),
    "injection": lambda p: p.model.injections.update(key=[make_scaling(1.0)]),
    "attachment": lambda p: p.model.set_attachments("key", 1),
}


def give_to_unknown_node(make_input, change=lambda p: p.loaded.model.table.add_(1)):
    """Returns a function that runs a pack's node, which writes into a weight unless another change is given."""

    def run(process):
        process.loaded.model.register_buffer("table", torch.zeros(2))
        process.run(UnknownNode, lambda: change(process), anything=make_input(process))

    return run


def change_module_in_known_node(process):
    change = lambda: setattr(process.model.model.diffusion_model, "theta", 3)  # noqa: E731
    process.run(nodes.ModelComputeDtype, change, model=process.model)


def change_latent_format_in_known_node(process):
    change = lambda: setattr(process.model.model.latent_format, "scale_factor", 3)  # noqa: E731
    process.run(nodes.ModelComputeDtype, change, model=process.model)


# Each change, with a part of the reason for the missing key.
OBSTACLES = {
    "unknown node": (give_to_unknown_node(lambda p: p.loaded), "the node UnknownNode"),
    "pipe": (give_to_unknown_node(lambda p: {"pipe": (1, [p.loaded.clone()])}), "the node UnknownNode"),
    "guider": (give_to_unknown_node(lambda p: p.guider), "the node UnknownNode"),
    "closure with the model": (give_to_unknown_node(lambda p: make_scaling(p.model)), "the node UnknownNode"),
    "write into a LoRA": (give_to_unknown_node(lambda p: p.model, lambda p: p.difference.add_(1)), "UnknownNode"),
    "pack's attribute": (
        give_to_unknown_node(lambda p: p.model, lambda p: setattr(p.model.model.model_sampling, "shift", 9.0)),
        "the node UnknownNode",
    ),
    "hook beside the model": (lambda p: p.run(nodes.KSampler, model=p.model, hook=UnknownNode()), "the node KSampler"),
    "module's attribute": (change_module_in_known_node, "the node ModelComputeDtype"),
    "latent format's attribute": (change_latent_format_in_known_node, "the node ModelComputeDtype"),
    "module's hook": (lambda p: p.model.model.diffusion_model.register_forward_hook(make_foreign()), "another pack's"),
    "unknown loader": (lambda p: setattr(p.model, "model", comfy.local_flux.Model(read_weights())), "the loader of"),
    "unknown function": (lambda p: set_option(p, patch=make_foreign()), "another pack's"),
    "unknown object": (lambda p: p.options.update(control=UnknownNode()), "another pack's UnknownNode"),
    "unknown sampler": (
        lambda p: p.arguments.update(sampler=comfy.samplers.KSAMPLER(make_foreign())),
        "another pack's",
    ),
    "unknown callback": (lambda p: p.arguments.update(callback=make_foreign()), "another pack's"),
    "generator": (lambda p: set_option(p, generator=torch.Generator()), "the class Generator"),
    "autocast": (lambda p: set_option(p, patch=torch.autocast("cpu")(make_scaling(1.0))), "decorate_autocast"),
    "other weights": (lambda p: set_option(p, layer=torch.nn.Linear(2, 2)), "the weights of Linear"),
    "weight hooks": (lambda p: p.model.hook_patches.update(hook={WEIGHT: []}), "weight hooks"),
}


def compile_model(process, target=None, backend="eager"):
    """Does what ComfyUI's TorchCompileModel does."""

    def run():
        compiled = torch.compile(target or process.model.model.diffusion_model, backend=backend)
        process.model.add_wrapper_with_key("apply_model", "torch.compile", make_scaling({"diffusion_model": compiled}))
        process.model.model_options["torch_compile_kwargs"] = {"backend": backend}
        return process.model

    process.run(nodes.ModelComputeDtype, run, model=process.model)


class CompiledModels(unittest.TestCase):
    def compute(self, change=lambda _: None, **options):
        process = Process()
        compile_model(process, **options)
        change(process)
        return process.keys.compute(process.sampling)

    def test_the_key_covers_the_compilers_settings(self):
        plain = Process()
        found = [self.compute(), self.compute(), self.compute(backend="aot_eager"), plain.keys.compute(plain.sampling)]
        self.assertEqual(found[0], found[1])
        self.assertEqual(len({key.whole for key in found}), 3)
        self.assertEqual(describe_traced_options(plain.guider), "")

    def test_the_clusters_model_has_the_same_key_without_the_wrapper(self):
        def ignore(process):
            process.model.wrappers["apply_model"].pop("torch.compile")
            set_option(process, distorch_ignored=("torch.compile",))

        self.assertEqual(self.compute(ignore).whole, self.compute().whole)

    def test_only_options_and_patches_discard_graphs(self):
        process = Process()
        compile_model(process)

        def set_closure(factor):
            return lambda p: set_option(p, patch=move_to("/custom_nodes/other/nodes.py", lambda: factor))

        set_closure(1.0)(process)
        changes = {**DATA_CHANGES, **OTHER_CHANGES, "closure": set_closure(0.9)}
        for name in (
            "model option",
            "block patch",
            "closure",
            "wrapper",
            "guider's own options",
            "seed",
            "text",
            "steps",
            "LoRA's strength",
        ):
            with self.subTest(name):
                before = describe_traced_options(process.guider)
                changes[name](process)
                is_same = describe_traced_options(process.guider) == before
                self.assertEqual(is_same, name in ("seed", "text", "steps", "LoRA's strength"))

    def test_another_models_module_has_no_key(self):
        self.assertRaisesRegex(NoKey, "of another model", self.compute, target=Process().model.model.diffusion_model)

    def test_a_reloaded_model_keeps_its_origin_unless_its_file_has_changed(self):
        def reload(process, stamp):
            process.tracker._stamp_files = lambda _: stamp
            process.loaded.is_dynamic = lambda: True
            again = comfy.local_flux.load(read_weights())
            again.parent = process.loaded
            return process.tracker.find_history(
                process.run(nodes.ModelComputeDtype, lambda: again, model=process.loaded).model
            )

        process = Process()
        self.assertEqual(reload(process, 1).origin, process.tracker.find_history(process.loaded.model).origin)
        self.assertIsNone(reload(process, 2))


class Keys(unittest.TestCase):
    def setUp(self):
        child = Process()
        self.expected = child.keys.compute(child.sampling)

    def compute(self, change=lambda _: None, **loader):
        process = Process(**loader)
        change(process)
        return process.keys.compute(process.sampling)

    def test_two_processes_compute_one_key(self):
        self.assertEqual(self.compute(), self.expected)

    def test_an_interrupted_sampling_leaves_the_key_as_it_was(self):
        def add_control(process, **state):
            process.vae.__dict__.update(state)  # A ControlNet also holds a patcher.
            process.options["control"] = process.vae

        def interrupt(process):
            vars(process.guider).update(conds={}, inner_model=process.model.model, loaded_models=[process.model])
            add_control(process, cond_hint=torch.ones(2), timestep_range=(1.0, 0.0))

        self.assertEqual(self.compute(interrupt).whole, self.compute(add_control).whole)

    def test_each_input_tensor_changes_the_key(self):
        for name, change in DATA_CHANGES.items():
            with self.subTest(name):
                key = self.compute(change)
                self.assertNotEqual(key.whole, self.expected.whole)

    def test_each_other_part_changes_the_key(self):
        for name, change in OTHER_CHANGES.items():
            with self.subTest(name):
                key = self.compute(change)
                self.assertNotEqual(key.whole, self.expected.whole)

    def test_each_positional_and_named_argument_of_a_decoding_changes_its_key(self):
        process = Process()
        call = process.decoding
        vae, latent = call.args
        calls = [call, call._replace(method="VAE.decode_tiled"), call._replace(args=(vae, 2 * latent))]
        calls += [call._replace(args=(vae, latent, size)) for size in (32, 64)]
        calls += [call._replace(kwargs={name: size}) for name in ("tile_x", "tile_y") for size in (32, 64)]
        self.assertEqual(len({process.keys.compute(each).whole for each in calls}), len(calls))

    def test_two_classes_with_one_name_keep_their_own_closures(self):
        def make_patch(factor):
            members = {"__module__": "nodes", "__qualname__": "patch.<locals>.Patch", "__call__": make_scaling(factor)}
            return type("Patch", (), members)()

        first, second = make_patch(1.0), make_patch(0.5)
        found = [
            self.compute(lambda p, last=last: set_option(p, patches=[first, second, last])) for last in (first, second)
        ]
        self.assertNotEqual(found[0].whole, found[1].whole)

    def test_no_grad_around_a_function_keeps_its_key(self):
        def compute(factor):
            return self.compute(lambda p: set_option(p, patch=torch.no_grad()(make_scaling(factor)))).whole

        self.assertEqual(compute(1.0), compute(1.0))
        self.assertNotEqual(compute(1.0), compute(0.5))

    def test_the_loaders_inputs_and_files_change_the_key(self):
        self.assertNotEqual(self.compute(file="other.safetensors").whole, self.expected.whole)
        self.assertNotEqual(self.compute(stamp=2).whole, self.expected.whole)

    def test_a_change_that_a_key_could_overlook_gives_none(self):
        for name, (change, reason) in OBSTACLES.items():
            with self.subTest(name):
                process = Process()
                change(process)
                self.assertIn(reason, process.find_obstacle())

    def test_a_packs_node_that_only_patches_a_clone_ends_no_key(self):
        def add_lora(process):
            process.model.clone().add_patches({WEIGHT: ("diff", (process.difference,))}, 1.0)

        self.assertEqual(self.compute(give_to_unknown_node(lambda p: p.model, add_lora)), self.expected)

    def test_an_unknown_node_ends_only_the_keys_of_the_models_that_it_gets(self):
        process = Process()
        change = functools.partial(setattr, process.vae.first_stage_model, "padding_mode", "circular")
        process.run(UnknownNode, change, vae=process.vae, text=process.text)
        self.assertEqual(process.keys.compute(process.sampling), self.expected)
        self.assertRaises(NoKey, process.keys.compute, process.decoding)

    def test_the_models_of_a_loader_with_a_list_have_no_key(self):
        process = Process()
        with process.tracker.following(nodes.UNETLoader, {"unet_name": ["a.safetensors", "b.safetensors"]}) as outputs:
            outputs.append([[comfy.local_flux.load(read_weights()) for _ in range(2)]])
        process.guider.model_patcher = outputs[0][0][1]
        self.assertIn("the loader of", process.find_obstacle())

    def test_a_wildcard_output_without_a_hash_ends_no_key(self):
        process = Process()
        wildcard = type("AnyType", (str,), {"__eq__": lambda *_: True})("*")
        with mock.patch.object(nodes.ModelComputeDtype, "RETURN_TYPES", (wildcard,)):
            process.run(nodes.ModelComputeDtype, model=process.model)
        self.assertEqual(process.keys.compute(process.sampling), self.expected)

    def test_a_key_keeps_no_model_alive(self):
        process = Process()
        process.model.model_options["patch"] = make_scaling(process.vae)
        call_keys = process.keys
        call_keys.compute(process.sampling)
        references = [
            weakref.ref(process.model.model),
            weakref.ref(process.vae.first_stage_model),
            weakref.ref(process.difference),
        ]
        del process
        gc.collect()
        self.assertEqual([reference() for reference in references], [None] * 3)

    def test_the_class_that_dynamic_vram_chooses_is_no_difference(self):
        def compute(patcher_class):
            function = move_to(nodes.__file__, lambda: comfy.model_patcher.CoreModelPatcher)
            function.__globals__["comfy"] = comfy
            with mock.patch("comfy.model_patcher.CoreModelPatcher", patcher_class, create=True):
                return self.compute(lambda process: set_option(process, patch=function)).surroundings

        classes = (comfy.model_patcher.ModelPatcher, comfy.local_flux.Patcher)
        self.assertEqual(surroundings.find_difference(*map(compute, classes)), "")

    def test_an_attribute_of_a_vae_changes_its_key(self):
        process = Process()
        before = process.keys.compute(process.decoding)
        process.vae = copy.copy(process.vae)
        self.assertEqual(process.keys.compute(process.decoding), before)
        process.vae.upscale_ratio = 16
        self.assertNotEqual(process.keys.compute(process.decoding).whole, before.whole)

    def test_replaced_code_gives_no_key_until_it_is_restored(self):
        slots = [
            (comfy.samplers, "_calc_cond_batch"),
            (comfy.samplers, "torch"),
            (comfy.samplers.Masked, "__call__"),
            (comfy.latent_formats.Flux, "process_out"),
            (comfy.model_base.BaseModel, "apply_model"),
            (comfy.lora, "calculate_weight"),
            (torch, "zeros_like"),
        ]
        process = Process()
        process.keys.compute(process.sampling)
        for owner, name in slots:
            with self.subTest(name):
                replacement = UnknownNode() if name == "torch" else make_foreign()
                with mock.patch.object(owner, name, replacement):
                    self.assertIn(name, process.find_obstacle())
                self.assertEqual(process.keys.compute(process.sampling), self.expected)

    def test_code_that_the_call_cannot_reach_does_not_count(self):
        with mock.patch.object(comfy.samplers, "sample_euler_ancestral", make_foreign()):
            self.assertEqual(self.compute(), self.expected)

    def test_a_changed_constant_or_another_function_of_comfyui_is_a_difference(self):
        changes = [
            (comfy.local_flux, "AXES", (56, 56, 16)),
            (comfy.samplers, "join", comfy.samplers.fits),
            (comfy.local_flux.Model, "apply_model", comfy.model_base.BaseModel.extra_conds),
        ]
        for owner, name, value in changes:
            with self.subTest(name), mock.patch.object(owner, name, value, create=True):
                label = surroundings.find_difference(self.compute().surroundings, self.expected.surroundings)
                self.assertTrue(label.endswith(f".{name}"), label)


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
