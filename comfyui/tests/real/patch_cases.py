# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Patches, ControlNets and LoRAs on a MODEL of a real cluster, compared bit for bit with a local MODEL.

patches.py runs this file in a process of its own, which imports ComfyUI without starting its server.
"""

import argparse
import contextlib
import importlib
import logging
import pathlib
import sys
import unittest
from unittest import mock

parser = argparse.ArgumentParser()
parser.add_argument("checkout")
parser.add_argument("distorch", type=pathlib.Path)
parser.add_argument("folder", type=pathlib.Path, help="a new folder for models, state and logs")
parser.add_argument("tests", nargs="*")
ARGS = parser.parse_args()
MODELS = ARGS.folder / "models"
sys.path[:0] = [ARGS.checkout, str(pathlib.Path(__file__).resolve().parents[3])]
sys.argv[1:] = ["--cpu", "--use-pytorch-cross-attention"]
importlib.import_module("comfy.options").enable_args_parsing()

import comfy.cldm.cldm  # noqa: E402
import comfy.controlnet  # noqa: E402
import comfy.hooks  # noqa: E402
import comfy.model_detection  # noqa: E402
import comfy.ops  # noqa: E402
import comfy.sample  # noqa: E402
import comfy.sd  # noqa: E402
import comfy.supported_models  # noqa: E402
import safetensors.torch  # noqa: E402
import torch  # noqa: E402
from classes.agents import Agents  # noqa: E402

from comfyui.cluster.endpoint import state as endpoint_state  # noqa: E402
from comfyui.nodes import loaders, nodes  # noqa: E402
from comfyui.split_model.recording import capture, reuse  # noqa: E402
from comfyui.split_model.sampling import batching  # noqa: E402

STEPS = 4
FLUX = dict(
    image_model="flux", in_channels=16, out_channels=16, vec_in_dim=32, context_in_dim=48, hidden_size=128,
    mlp_ratio=4.0, num_heads=1, depth=3, depth_single_blocks=3, axes_dim=[16, 56, 56], theta=10000, patch_size=2,
    qkv_bias=True, guidance_embed=True, txt_ids_dims=[],
)  # fmt: skip
UNET = dict(
    image_size=32, in_channels=4, out_channels=4, model_channels=32, num_res_blocks=[1, 1], channel_mult=[1, 2],
    transformer_depth=[1, 1], transformer_depth_output=[1, 1, 1, 1], transformer_depth_middle=1, context_dim=48,
    use_spatial_transformer=True, use_linear_in_transformer=False, legacy=False, adm_in_channels=None,
    use_temporal_attention=False, use_temporal_resblock=False,
)  # fmt: skip


class SmallUNet(comfy.supported_models.SD15):
    """Stable Diffusion 1.5 with other widths. It has no hand-written graph."""

    unet_config = {**comfy.supported_models.SD15.unet_config, "context_dim": 48, "model_channels": 32}


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def write(folder, name, module, prefix=""):
    weights = {}
    for i, (key, t) in enumerate(module.state_dict().items()):
        is_norm = t.dim() == 1 and key.endswith(("weight", "scale"))
        weights[prefix + key] = is_norm + noise(*t.shape, seed=i) * (t[0].numel() ** -0.5 if t.dim() > 1 else 0.1)
    (MODELS / folder).mkdir(exist_ok=True)
    safetensors.torch.save_file(weights, MODELS / folder / name)
    return str(MODELS / folder / name)


def build(config):
    config.set_inference_dtype(torch.float32, None)
    return config.get_model({}, "").diffusion_model


def node(module, name, *args):
    """Returns a function that applies one of ComfyUI's nodes to a MODEL."""
    execute = getattr(importlib.import_module(f"comfy_extras.nodes_{module}"), name).execute
    return lambda model: execute(model, *args)[0]


def changed(change):
    """Returns a function that applies a change to a clone of a MODEL."""

    def apply(model):
        clone = model.clone()
        change(clone)
        return clone

    return apply


def lora(layer, rows, columns, **more):
    tensors = {"lora_up.weight": noise(rows, 4, seed=1) / 4, "lora_down.weight": noise(4, columns, seed=2) / 4, **more}
    return {f"diffusion_model.{layer}.{name}": t for name, t in tensors.items()}


def with_lora(tensors, strength=0.8, load=comfy.sd.load_lora_for_models):
    return lambda model: load(model, None, tensors, strength, 0)[0]


def ip_adapter(model):
    """Adds a second cross-attention to image tokens, with weights that ComfyUI holds."""
    tokens, to_kv = noise(1, 4, 24, seed=3), noise(128, 24, seed=4) / 5

    def attend(q, k, v, options):
        attention = comfy.ldm.modules.attention.optimized_attention
        image_k, image_v = torch.nn.functional.linear(tokens, to_kv).repeat(len(q), 1, 1).chunk(2, -1)
        return attention(q, k, v, options["n_heads"]) + 0.5 * attention(q, image_k, image_v, options["n_heads"])

    model.set_model_attn2_replace(attend, "middle", 0)


def block_cache(model):
    """Skips a block when its input has hardly changed, as TeaCache does. It is installed only during each call."""
    inner, state = model.get_model_object("diffusion_model"), {}
    block = inner.single_blocks[1]

    def forward(x, **kwargs):
        is_close = "x" in state and float((x - state["x"]).abs().mean() / x.abs().mean()) < 10 and not state["hit"]
        state.update(x=x.clone(), hit=is_close)
        if not is_close:
            state["residual"] = type(block).forward(block, x.clone(), **kwargs) - x
        return x + state["residual"]

    def wrapper(apply_model, args):
        with mock.patch.object(block, "forward", forward):
            return apply_model(args["input"], args["timestep"], **args["c"])

    model.set_model_unet_function_wrapper(wrapper)


def replace_layer(model):
    layer = model.get_model_object("diffusion_model.img_in")
    model.add_object_patch("diffusion_model.img_in", torch.nn.Sequential(layer, torch.nn.Tanh()))


class Case(unittest.TestCase):
    file, channels = "", 0

    @classmethod
    def load(cls, config):
        cls.local = comfy.sd.load_diffusion_model(write("diffusion_models", cls.file, build(config)))
        cls.remote = nodes.LoadDiffusionModel().load(cls.file, "f32", 0.0, "")[0]
        cls.unpatched = cls.sample(cls.local)

    @classmethod
    def sample(cls, model, negative_tokens=12, callback=None, steps=STEPS, **more):
        positive, negative = (
            [[noise(1, tokens, 48, seed=seed), {"pooled_output": noise(1, 32), **more}]]
            for seed, tokens in ((1, 12), (2, negative_tokens))
        )
        x = noise(1, cls.channels, 16, 16)
        torch.manual_seed(0)
        return comfy.sample.sample(
            model, x, steps, 2.0, "euler", "simple", positive, negative, 0 * x, callback=callback, disable_pbar=True
        )

    def sample_remote(self, model, **options):
        """Returns the latent, and the log's line about the form that ran last."""
        with self.assertLogs("distorch", "INFO") as logs:
            latent = self.sample(model, **options)
        return latent, [line for line in logs.output if "recorded graph" in line or "hand-written graph" in line][-1]

    def assert_equal(self, cases):
        """Each case is a name, a patch, and a part of the reason that the log gives."""
        for name, patch, reason in cases:
            with self.subTest(name):
                expected = self.sample(patch(self.local))
                self.assertFalse(torch.equal(expected, self.unpatched), "the patch has no effect")
                latent, form = self.sample_remote(patch(self.remote))
                self.assertRegex(form, f"recorded graph, because .*{reason}")
                torch.testing.assert_close(latent, expected, rtol=0, atol=0)


class UNet(Case):
    file, channels = "small_unet.safetensors", 4

    @classmethod
    def setUpClass(cls):
        comfy.supported_models.models.append(SmallUNet)
        cls.load(SmallUNet(UNET))
        settings = {**SmallUNet(UNET).unet_config, "hint_channels": 3, "operations": comfy.ops.disable_weight_init}
        del settings["out_channels"]
        cls.control_path = write("controlnet", "small_control.safetensors", comfy.cldm.cldm.ControlNet(**settings))

    def setUp(self):
        cutting = AGENTS.cutting(3)
        cutting.__enter__()
        self.addCleanup(cutting.__exit__, None, None, None)

    def test_plain(self):
        endpoint_state.cluster._fetch()
        self.assertIn(self.file, nodes.LoadDiffusionModel.INPUT_TYPES()["required"]["model"][0])
        self.assertIsInstance(nodes.LoadDiffusionModel.IS_CHANGED(model=self.file), str)
        latent, form = self.sample_remote(self.remote)
        self.assertIn("recorded graph, because the model has no hand-written one", form)
        torch.testing.assert_close(latent, self.unpatched, rtol=0, atol=0)

    def test_patches(self):
        self.assert_equal(
            (name, patch, "")
            for name, patch in {
                "PAG": node("pag", "PerturbedAttentionGuidance", 3.0),
                "SAG": node("sag", "SelfAttentionGuidance", 0.5, 2.0),
                "FreeU": node("freelunch", "FreeU_V2", 1.3, 1.4, 0.9, 0.2),
                "ToMe": node("tomesd", "TomePatchModel", 0.3),
                "Deep Shrink": node(
                    "model_downscale", "PatchModelAddDownscale", 1, 2.0, 0.0, 0.35, True, "bicubic", "bicubic"
                ),
                "IPAdapter": changed(ip_adapter),
                "scaled weights": node("attention_multiply", "UNetSelfAttentionMultiply", 1.2, 1.0, 0.8, 1.0),
            }.items()
        )

    def test_loras(self):
        layer = "middle_block.1.transformer_blocks.0.attn1.to_v"
        pair = lora(layer, 64, 64)
        oft = {f"diffusion_model.{layer}.oft_blocks": noise(4, 16, 16) / 10}
        self.assert_equal(
            (name, patch, "")
            for name, patch in {
                "LoRA": with_lora(pair),
                "another strength": with_lora(pair, -0.5),
                "two LoRAs": lambda m: with_lora(pair)(
                    with_lora({**pair, **lora("input_blocks.1.0.in_layers.2", 32, 288)})(m)
                ),
                "DoRA": with_lora(lora(layer, 64, 64, dora_scale=1 + noise(64, 1) / 10)),
                "OFT": with_lora(oft),
                "bypass": with_lora(pair, load=comfy.sd.load_bypass_lora_for_models),
            }.items()
        )
        torch.testing.assert_close(self.sample(self.remote), self.unpatched, rtol=0, atol=0)

    def controlled(self, model, net, start, **options):
        return self.sample(model, control=net.copy().set_cond_hint(noise(1, 3, 128, 128), 0.7, (start, 0.9)), **options)

    def test_controlnets(self):
        local = comfy.controlnet.load_controlnet(self.control_path)
        remote = loaders.LoadControlNet().load(control_net_name="small_control.safetensors", dtype="f32")[0]
        target = self.remote.forms.deployment.target
        for name, net in (("ComfyUI's loader", local), ("distorch's loader", remote)):
            for start in (0.4, 0.0):
                with self.subTest(name, start=start):
                    epochs = []

                    def note_epoch(*_, epochs=epochs):
                        found = endpoint_state.cluster.deployment(target.part)
                        epochs.append((found["name"], found["epoch"]))

                    expected = self.controlled(self.local, local, start)
                    self.assertFalse(torch.equal(expected, self.unpatched))
                    latent = self.controlled(self.remote, net, start, callback=note_epoch)
                    torch.testing.assert_close(latent, expected, rtol=0, atol=0)
                    self.assertEqual(epochs, epochs[:1] * STEPS, "the plan changed between steps")
                    self.assertGreater(len(AGENTS.find_stages()), 1)

    def test_replayed_blocks_follow_changes_between_steps(self):
        local = comfy.controlnet.load_controlnet(self.control_path)
        remote = loaders.LoadControlNet().load(control_net_name="small_control.safetensors", dtype="f32")[0]
        attention, apply, replayed = comfy.ldm.modules.attention, capture.Replay.apply, []

        def counting(replay, *args):
            replayed[-1] += len(replay.subgraph.steps)
            return apply(replay, *args)

        def sample(model, net, change):
            """The ControlNet ends after step 4. The change applies to steps 6 and 7."""
            block = model.model.diffusion_model.middle_block[1].transformer_blocks[0]
            replayed[:] = [0]

            def after_step(step, *_):
                replayed.append(0)
                if step == 4:
                    stack.enter_context(change(block))
                elif step == 6:
                    stack.close()

            control = net.copy().set_cond_hint(noise(1, 3, 128, 128), 0.7, (0.0, 0.45))
            with contextlib.ExitStack() as stack, mock.patch.object(capture.Replay, "apply", counting):
                return self.sample(model, steps=8, callback=after_step, control=control)

        unchanged = sample(self.local, local, contextlib.nullcontext)
        for name, change in {
            "nothing": contextlib.nullcontext,
            "a setting": lambda block: mock.patch.object(block.attn1, "heads", 2),
            "a hook": lambda block: block.norm2.register_forward_hook(lambda _, args, out: out + torch.randn_like(out)),
            "a method": lambda _: mock.patch.object(attention.FeedForward, "forward", lambda _, x: x),
            "a function": lambda _: mock.patch.object(attention, "optimized_attention", lambda q, *_, **__: q.take()),
        }.items():
            with (
                self.subTest(name),
                mock.patch.object(self.remote.forms.deployment, "module_cache", reuse.ModuleCache()),
            ):
                expected = sample(self.local, local, change)
                self.assertEqual(torch.equal(expected, unchanged), name == "nothing")
                torch.testing.assert_close(sample(self.remote, remote, change), expected, rtol=0, atol=0)
                self.assertGreater(replayed[3], replayed[4] + 100, "the ControlNet is not replayed")
                self.assertGreater(replayed[4], 400, "the U-Net is not replayed")
                self.assertEqual(replayed[5] == replayed[4], name == "nothing")

    def test_large_conditions_are_computed_apart(self):
        with mock.patch.object(type(self.local), "get_free_memory", return_value=0):  # ComfyUI then batches nothing
            expected = self.sample(self.local)
        with mock.patch.object(batching, "MAX_BATCH_BYTES", 0):
            torch.testing.assert_close(self.sample(self.remote), expected, rtol=0, atol=0)
        self.assertRegex(
            endpoint_state.cluster.last[self.remote.forms.deployment.target.part], f"^{2 * STEPS} model calls"
        )

    def test_refusals(self):
        def patched(function):
            return lambda: self.sample(changed(lambda m: m.set_model_input_block_patch(function))(self.remote))

        def write_weight(h, options):
            self.remote.model.diffusion_model.out[2].weight.mul_(2)
            return h

        here = r"patch_cases.py, line \d+.*use a local MODEL"
        for words, action in (
            (f"more than 2 times.*{here}", patched(lambda h, options: h * float(h.mean()))),
            (f"address of a tensor.*{here}", patched(lambda h, options: h.data_ptr())),
            (f"write into the weight out.2.weight.*{here}", patched(write_weight)),
        ):
            with self.subTest(words), self.assertRaisesRegex(RuntimeError, words):
                action()
        torch.testing.assert_close(self.sample(self.remote), self.unpatched, rtol=0, atol=0)

    def test_a_file_that_is_no_diffusion_model(self):
        write("diffusion_models", "other.safetensors", torch.nn.Linear(8, 8))
        with self.assertRaisesRegex(RuntimeError, "cannot load other.safetensors as a diffusion model.*choose another"):
            nodes.LoadDiffusionModel().load("other.safetensors", "default", 0.0, "")


class Flux(Case):
    """A family that has a hand-written graph."""

    file, channels = "small_flux.safetensors", 16

    @classmethod
    def setUpClass(cls):
        cls.load(comfy.supported_models.Flux(dict(FLUX)))

    def test_patches_are_recorded_and_leave_nothing_behind(self):
        before, form = self.sample_remote(self.remote)
        self.assertIn("hand-written graph", form)
        torch.testing.assert_close(before, self.unpatched, rtol=1e-3, atol=1e-3)
        skip_layers = node("slg", "SkipLayerGuidanceDiT", 3.0, 0.4, 0.8, "1", "1")
        pair = lora("double_blocks.1.img_attn.qkv", 384, 128)
        bypass = with_lora(pair, load=comfy.sd.load_bypass_lora_for_models)
        self.assert_equal(
            [
                ("skip-layer guidance", skip_layers, "the guidance of SkipLayerGuidanceDiT"),
                ("NAG", node("nag", "NAGuidance", 5.0, 0.5, 1.5), "attn1_output_patch"),
                ("rope scaling", node("rope", "ScaleROPE", 2.0, 0.0, 1.5, 0.0, 1.0, 0.0), "rope positions"),
                ("seamless tiling", node("seamless", "SeamlessTiling", True, True), "the option seamless_tiling"),
                ("a cache", changed(block_cache), "changed forward of single_blocks.1"),
                ("a replaced layer", changed(replace_layer), "replaced object diffusion_model.img_in"),
                ("a LoRA beside a patch", lambda m: with_lora(pair)(skip_layers(m)), "guidance"),
                ("a bypass LoRA beside a patch", lambda m: bypass(skip_layers(m)), "guidance"),
                (
                    "EasyCache beside a patch",
                    lambda m: node("easycache", "EasyCacheNode", 3.0, 0.1, 0.95, False)(skip_layers(m)),
                    "guidance",
                ),
            ]
        )
        after, form = self.sample_remote(self.remote)
        self.assertIn("hand-written graph", form)
        self.assertTrue(torch.equal(after, before))

    def test_a_bypass_lora_keeps_the_hand_written_graph(self):
        bypass = with_lora(lora("double_blocks.1.img_attn.qkv", 384, 128), load=comfy.sd.load_bypass_lora_for_models)
        expected = self.sample(bypass(self.local))
        self.assertGreater((expected - self.unpatched).abs().max(), 0.01, "the LoRA has no effect")
        latent, form = self.sample_remote(bypass(self.remote))
        self.assertIn("hand-written graph", form)
        torch.testing.assert_close(latent, expected, rtol=1e-3, atol=1e-3)

    def test_a_model_patch_with_its_own_weights(self):
        from comfy_extras import nodes_model_patch as patches

        module = patches.QwenImageBlockWiseControlNet(3, dim=128, operations=comfy.ops.manual_cast)
        path = write("model_patches", "small_patch.safetensors", module)
        vae = mock.Mock(encode=lambda image: noise(1, 16, 1, 16, 16), spacial_compression_encode=lambda: 8)
        small = lambda **kwargs: type(module)(3, dim=128, **kwargs)  # noqa: E731
        with mock.patch.object(patches, "QwenImageBlockWiseControlNet", small):
            with mock.patch.dict("nodes.NODE_CLASS_MAPPINGS", ModelPatchLoader=patches.ModelPatchLoader):
                remote = loaders.LoadModelPatch().load(name="small_patch.safetensors")[0]
            with mock.patch("folder_paths.get_full_path_or_raise", return_value=path):
                local = patches.ModelPatchLoader().load_model_patch("small_patch.safetensors")[0]

        def patched(model, weights):
            patch = patches.DiffSynthCnetPatch(weights, vae, noise(1, 128, 128, 3), 0.8)

            def after_block(args, extra):
                out = extra["original_block"](args)
                given = {**args, "x": noise(1, 16, 16, 16), "img": out["img"], "block_index": 1}
                return {**out, "img": patch(given)["img"]}

            return changed(lambda m: m.set_model_patch_replace(after_block, "dit", "double_block", 1))(model)

        self.assert_equal(
            (name, lambda m, weights=weights: patched(m, local if m is self.local else weights), "replaced dit blocks")
            for name, weights in (("ComfyUI's loader", local), ("distorch's loader", remote))
        )

    def test_a_scheduled_lora_has_one_plan_in_both_forms(self):
        pair = lora("double_blocks.1.img_attn.qkv", 384, 128) | lora("single_blocks.2.linear2", 128, 640)
        hooks, keyframes = comfy.hooks.create_hook_lora(pair, 0.9, 0.0), comfy.hooks.HookKeyframeGroup()
        # Interpolated keyframes are tensors.
        for strength, start in ((0.0, 0.0), (1.0, 0.2), torch.tensor((-0.3, 0.6))):
            keyframes.add(comfy.hooks.HookKeyframe(strength, start))
        hooks.set_keyframes_on_hooks(keyframes)
        for form, patch, tolerance, backend in (
            ("hand-written", with_lora(pair), 1e-3, self.remote.remote),
            ("recorded", node("rope", "ScaleROPE", 2.0, 0.0, 1.5, 0.0, 1.0, 0.0), 0, self.remote.forms.deployment),
        ):
            plans = set()

            def note_plan(*_, plans=plans, backend=backend):
                found = endpoint_state.cluster.deployment(backend.target.part)
                plans.add((found["name"], found["epoch"]))

            latent, line = self.sample_remote(patch(self.remote), hooks=hooks, negative_tokens=7, callback=note_plan)
            self.assertIn(form, line)
            expected = self.sample(patch(self.local), hooks=hooks, negative_tokens=7)
            torch.testing.assert_close(latent, expected, rtol=tolerance, atol=tolerance)
            self.assertEqual(len(plans), 1)

    def test_changed_weights(self):
        rope = node("rope", "ScaleROPE", 2.0, 0.0, 1.5, 0.0, 1.0, 0.0)
        widened = with_lora(lora("img_in", 128, 128, reshape_weight=torch.tensor([128, 128])))
        wrapped = changed(lambda m: m.add_weight_wrapper("diffusion_model.img_in.weight", torch.tanh))
        self.assert_equal(
            [
                ("a LoRA that widens a weight", lambda m: rope(widened(m)), "rope positions"),
                ("a weight wrapper", wrapped, "the weight wrapper of diffusion_model.img_in.weight"),
            ]
        )

    def test_texts_of_different_lengths_with_a_patch(self):
        patch = node("rope", "ScaleROPE", 2.0, 0.0, 1.5, 0.0, 1.0, 0.0)
        expected, latent = (self.sample(patch(m), negative_tokens=7) for m in (self.local, self.remote))
        torch.testing.assert_close(latent, expected, rtol=0, atol=0)


if __name__ == "__main__":
    logging.getLogger().setLevel(logging.ERROR)
    torch.set_num_threads(1)
    MODELS.mkdir(parents=True)
    with Agents(ARGS.distorch, ARGS.folder / "cluster", MODELS, has_spare=False) as AGENTS, torch.inference_mode():
        unittest.main(argv=[sys.argv[0], *ARGS.tests], verbosity=2)
