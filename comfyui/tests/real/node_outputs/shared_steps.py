# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI and a second GPU share the steps of a narrow SDXL. Each image is compared with that of ComfyUI alone."""

import pathlib
import random

import numpy
from one_pc.pc import SECOND_GPU

from .pc import Case
from .real_packs import load_with_ip_adapter

MAX_ERROR = 1e-4  # Of a pixel between 0 and 1, in float32.
# Of 255. A detailer rounds its image to 8 bits before each face, and a sampling amplifies each flipped level.
MAX_MEAN_LEVELS = 0.1
MAX_LEVELS = 4
BOTH = ["this GPU", SECOND_GPU]
OUTER_PATCHES = {
    "FreeU_V2": {},
    "RescaleCFG": {},
    "ModelSamplingDiscrete": {},
    "PerturbedAttentionGuidance": {"scale": 2.0},
}
SAMPLERS = ("euler", "euler_ancestral", "dpmpp_2m_sde", "heun", "euler_cfg_pp", "uni_pc")


def add_controlnet(g, hint):
    controlnet = g.add("ControlNetLoader", control_net_name="edges.safetensors")
    applied = g.add("ControlNetApplyAdvanced", **g.texts, control_net=controlnet, image=hint, end_percent=1.0)[0]
    g.texts = {"positive": [applied, 0], "negative": [applied, 1]}
    return g


def draw_workflow(seed):
    """Returns a function that adds the nodes of a seed's workflow."""

    def build(g):
        draws = random.Random(seed)
        g.load(draws.choice(["a fox", "a very long text " * 30]))
        if draws.random() < 0.5:
            g.patch("LoraLoaderModelOnly", lora_name="xl_lokr.safetensors", strength_model=draws.choice([0.5, 1.0]))
        for name in draws.sample(sorted(OUTER_PATCHES), draws.choice([0, 0, 1, 2])):
            g.patch(name, **OUTER_PATCHES[name])
        if draws.random() < 0.3:
            add_controlnet(g, g.make_image())
        images, cfg = draws.choice([(1, 3.0), (1, 3.0), (2, 1.0), (3, 3.0), (4, 3.0), (4, 1.0)])
        latent = g.sample(latent=g.make_latent(images), steps=3, cfg=cfg, sampler_name=draws.choice(SAMPLERS))
        if draws.random() < 0.3:
            larger = g.add("LatentUpscaleBy", samples=latent, upscale_method="bilinear", scale_by=1.5)
            latent = g.sample(latent=larger, cfg=cfg, denoise=0.5)
        return g.decode(latent)

    return build


class SharingCase(Case):
    FLAGS = ("--force-fp32",)

    @classmethod
    def list_real_packs(cls):
        return [pathlib.Path(__file__).resolve().parents[1] / "packs/always_share"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.pc.comfy.post("/settings", {"distorch.shareSingleImages": True})
        cls.pc.set_switch(True)

    def compute(self, build, route="automatic", seed=1, **fields):
        """Returns the result, and the GPUs of its last sampler. The result's gpus has those of each sampler."""
        self.pc.comfy.post("/always-share", {"percent": 50, "is_equal": False, **fields})
        self.pc.comfy.post("/settings", {"distorch.route": route})
        result = self.pc.compute(self.pc.make(build, self.tag, seed))
        samplers = self.pc.comfy.get(f"/history/{result.run.id}")[result.run.id]["distorch"]["samplers"]
        result.gpus = [sampler["gpus"] for sampler in samplers.values()]
        return result, result.gpus[-1]

    def assert_like_alone(self, build, gpus, **fields):
        shared, used = self.compute(build, **fields)
        self.assertEqual(used, gpus, shared.log)
        self.tag = self.pc.make_tag()  # The cache then has nothing, and the image has no origin.
        alone, _ = self.compute(build, route="here")
        self.tag = self.pc.make_tag()
        self.assert_close(shared, alone)
        return shared

    def assert_close(self, shared, alone):
        self.assertLessEqual(numpy.abs(shared.values - alone.values).max(), MAX_ERROR, shared.log)


class SharedSteps(SharingCase):
    def test_seeds(self):
        for seed in self.options.seeds:
            with self.subTest(seed=seed):
                self.assert_like_alone(draw_workflow(seed), BOTH)

    def test_an_equal_gpu_gives_the_same_bits_whenever_it_joins(self):
        def build(g):
            return g.load().render(steps=3)

        waited, _ = self.compute(build)
        self.tag = self.pc.make_tag()
        late, _ = self.compute(build, is_equal=True)
        numpy.testing.assert_array_equal(late.values, waited.values)
        self.assertEqual(self.pc.comfy.get(f"/history/{late.run.id}")[late.run.id]["distorch"]["warning"], "")

    def test_a_sampler_that_changes_its_sigmas(self):
        self.assert_like_alone(lambda g: g.load().render(steps=3, sampler_name="uni_pc"), BOTH)

    def test_a_slow_gpu_takes_one_image_of_four(self):
        self.assert_like_alone(lambda g: g.load().render(latent=g.make_latent(4)), BOTH, percent=28)

    def test_four_hints_keep_their_images_together(self):
        def build(g, cfg):
            hints = g.make_image()
            for color in (0xFF0000, 0x00FF00, 0x0000FF):
                hints = g.add("ImageBatch", image1=hints, image2=g.add("EmptyImage", width=64, height=64, color=color))
            return add_controlnet(g.load(), hints).render(latent=g.make_latent(4), cfg=cfg)

        self.assert_like_alone(lambda g: build(g, 3.0), BOTH)
        self.assert_like_alone(lambda g: build(g, 1.0), BOTH[:1])

    def test_guidance_that_ends_halfway(self):
        def build(g):
            g.load()
            g.texts["negative"] = g.add(
                "ConditioningSetTimestepRange", conditioning=g.texts["negative"], start=0.0, end=0.5
            )
            return g.decode(g.sample(latent=g.sample(steps=4), cfg=1.0, denoise=0.5))

        self.assert_like_alone(build, BOTH[:1])

    def test_a_cfg_that_drops_to_1_halfway(self):
        self.assert_like_alone(
            lambda g: g.load().patch("CFGOverride", cfg=1.0, start_percent=0.5).render(steps=4), BOTH
        )

    def test_a_patch_that_keeps_state_is_named_and_never_shared(self):
        for name in ("SelfAttentionGuidance", "EasyCache"):
            with self.subTest(name):

                def build(g, name=name):
                    return g.load().patch(name).render()

                self.assertIn(f"({name})", self.compute(build, seed=2)[0].log)
                self.assert_like_alone(build, BOTH[:1])


def add_power_lora(g):
    g.patch("Power Lora Loader (rgthree)", lora_1={"on": True, "lora": "xl_lokr.safetensors", "strength": 0.8})
    return g


def add_face_detailer(g, image, faces=1, **inputs):
    parts = {"image": image, "clip": g.clip, "vae": g.vae, "bbox_detector": g.add("FaceDetector", count=faces)}
    return g.add("FaceDetailer", **g.list_settings(**parts, **inputs), guide_size=64, max_size=64, noise_mask_feather=4)


def add_tiled_upscale(g, image):
    parts = {"image": image, "vae": g.vae, "upscale_model": g.add("UpscaleModelLoader", model_name="twice.safetensors")}
    return g.add(
        "UltimateSDUpscale", **g.list_settings(**parts), upscale_by=2.0, tile_width=128, tile_height=64, tile_padding=8
    )


def easy_pipe(g):
    sizes = {"resolution": "width x height (custom)", "empty_latent_width": 64, "empty_latent_height": 64}
    pipe = g.add("easy fullLoader", ckpt_name="xl.safetensors", positive=f"a fox {g.tag}", negative="blurry", **sizes)
    pipe = g.add("easy preSampling", pipe=pipe, steps=3, cfg=4.0, seed=g.seed, sampler_name="euler", scheduler="simple")
    return [g.add("easy kSampler", pipe=pipe, image_output="Hide")[0], 1]


def draw_packs_workflow(seed):
    """Returns a function that adds the nodes of a seed's workflow."""

    def build(g):
        draws = random.Random(seed)
        g.load(loader=draws.choice(["CheckpointLoaderSimple", "CheckpointLoader|pysssss"]))
        for add in (add_power_lora, lambda g: add_controlnet(g, g.make_image())):
            if draws.random() < 0.5:
                add(g)
        image = g.render(sampler_name=draws.choice(SAMPLERS))
        for add in draws.sample([add_face_detailer, add_tiled_upscale], draws.choice([1, 1, 2])):
            image = add(g, image)
        return image

    return build


class SharedStepsWithPacks(SharingCase):
    """The repository does not contain the third-party packs, so only served_seeds.py runs these."""

    PACKS = (
        "ComfyUI-Custom-Scripts",
        "ComfyUI-Easy-Use",
        "ComfyUI-Impact-Pack",
        "ComfyUI_IPAdapter_plus",
        "ComfyUI_UltimateSDUpscale",
        "rgthree-comfy",
    )

    @classmethod
    def list_real_packs(cls):
        return [*super().list_real_packs(), *(cls.options.packs / name for name in cls.PACKS)]

    def assert_close(self, shared, alone):
        errors = numpy.abs(shared.values - alone.values)
        print(f"errors: mean {errors.mean():.1e}, max {errors.max():.1e}", end=" ")
        self.assertLessEqual(errors.mean(), MAX_MEAN_LEVELS / 255, shared.log)
        self.assertLessEqual(errors.max(), MAX_LEVELS / 255, shared.log)

    def assert_all_shared(self, build):
        shared = self.assert_like_alone(build, BOTH)
        self.assertEqual(shared.gpus, [BOTH] * len(shared.gpus), shared.log)

    def assert_only_first_shared(self, build, reason, **fields):
        shared = self.assert_like_alone(build, BOTH[:1], **fields)
        self.assertEqual(shared.gpus[0], BOTH, shared.log)
        self.assertIn(reason, shared.log)

    def test_seeds(self):
        for seed in self.options.seeds:
            with self.subTest(seed=seed):
                self.assert_all_shared(draw_packs_workflow(seed))

    def test_twelve_faces_after_a_run_that_has_loaded_the_same_model(self):
        def build(g, faces):
            return add_face_detailer(g, add_power_lora(g.load(loader="CheckpointLoader|pysssss")).render(), faces)

        self.compute(lambda g: build(g, 1), route="here", seed=2)
        self.assert_all_shared(lambda g: build(g, 12))

    def test_a_sampler_that_the_detailer_wraps(self):
        self.assert_all_shared(lambda g: add_face_detailer(g, g.load().render(), sampler_name="dpmpp_2m_sde"))

    def test_no_face(self):
        self.assert_only_first_shared(lambda g: add_face_detailer(g, g.load().render(), 0), "has not called")

    def test_a_lora_in_a_detailers_text(self):
        def build(g):
            return add_face_detailer(g, g.load().render(), wildcard="<lora:xl_lokr:0.8> a face")

        self.assert_only_first_shared(build, "(FaceDetailer) loads or changes a model")

    def test_tiles_with_a_controlnet(self):
        self.assert_all_shared(lambda g: add_tiled_upscale(g, add_controlnet(g.load(), g.make_image()).render()))

    def test_small_tiles(self):
        reason = "(UltimateSDUpscale) samples fewer than"
        self.assert_only_first_shared(lambda g: add_tiled_upscale(g, g.load().render()), reason, min_pixels=512 * 512)

    def test_easy_uses_pipe(self):
        first, gpus = self.compute(easy_pipe, seed=2)
        self.assertEqual(gpus, BOTH, first.log)
        shared, _ = self.compute(easy_pipe)
        self.assertEqual(shared.gpus, [BOTH], shared.log)
        self.pc.comfy.post("/free", {"free_memory": True})
        alone, gpus = self.compute(easy_pipe, route="here")
        self.assertEqual(gpus, BOTH[:1])
        self.assert_close(shared, alone)

    def finish_trial(self):
        self.pc.wait("the trial ends", lambda: not self.pc.read_status()["activities"])

    def test_an_ip_adapter_after_its_trial(self):
        def build(g):
            return load_with_ip_adapter(g, start_at=0.3).render(steps=4)

        trial, gpus = self.compute(build, seed=2)
        self.assertEqual(gpus, BOTH[:1])
        self.assertIn("(IPAdapterAdvanced) patches the model", trial.log)
        self.finish_trial()
        self.assert_all_shared(build)

    def test_an_ip_adapter_with_a_mask_and_a_batch(self):
        """Each image has its own mask, so each GPU needs the whole batch."""

        def build(g, values):
            masks = [g.add("MaskToImage", mask=g.add("SolidMask", value=each, width=64, height=64)) for each in values]
            mask = g.add("ImageToMask", image=g.add("ImageBatch", image1=masks[0], image2=masks[1]), channel="red")
            return load_with_ip_adapter(g, attn_mask=mask).render(latent=g.make_latent(2))

        self.assertIn("patches the model", self.compute(lambda g: build(g, (1.0, 0.0)), seed=2)[0].log)
        self.finish_trial()
        self.assert_all_shared(lambda g: build(g, (1.0, 0.0)))
