# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Workflows of third-party node packs. The repository does not contain those, so only served_seeds.py runs them."""

import numpy

from .checks import passed, plain, upscaled
from .pc import Case

PACKS = (
    "ComfyUI-Custom-Scripts",
    "ComfyUI-Frame-Interpolation",
    "ComfyUI-Impact-Pack",
    "ComfyUI-KJNodes",
    "ComfyUI-WanVideoWrapper",
    "ComfyUI_IPAdapter_plus",
    "ComfyUI_UltimateSDUpscale",
    "RES4LYF",
    "efficiency-nodes-comfyui",
    "rgthree-comfy",
)
AMPLE_RAM_MIB = 1 << 20
SPARE_RAM_MIB = 1024  # distorch keeps this much free.
WRAPPERS_LOAD_LINE = "num_heads: "


def face_detailer(g):
    parts = {"image": plain(g), "clip": g.clip, "vae": g.vae, "bbox_detector": g.add("FaceDetector", count=1)}
    return g.add("FaceDetailer", **g.list_settings(**parts), guide_size=64, max_size=64, noise_mask_feather=0)


def load_with_ip_adapter(g, **inputs):
    g.load(ckpt_name="xl_attentive.safetensors")
    adapter = g.add("IPAdapterModelLoader", ipadapter_file="narrow.safetensors")
    vision = g.add("CLIPVisionLoader", clip_name="vit.safetensors")
    image = g.add("EmptyImage", width=64, height=64, color=255)
    return g.patch("IPAdapterAdvanced", ipadapter=adapter, clip_vision=vision, image=image, **inputs)


def ip_adapter(g, **inputs):
    return load_with_ip_adapter(g, **inputs).render(steps=20)


def clown_sampler(g):
    sampler = g.add("ClownSampler_Beta", seed=g.seed, sampler_name="exponential/res_2s")
    return g.decode(g.load_without_encoder("flux", 64).sample_custom(sampler=sampler))


def clownshark_sampler(g):
    return g.load_without_encoder("flux", 64).render("ClownsharKSampler_Beta", sampler_name="exponential/res_2s")


def wan_nag(g):
    g.load_without_encoder("wan", 4096).patch("WanVideoNAG", conditioning=g.texts["negative"])
    return g.sample(latent=g.add("EmptyHunyuanLatentVideo", width=64, height=64, length=5), cfg=1.0, steps=8)


def scheduled_cfg(g):
    return g.load().decode(g.sample_custom(g.add("ScheduledCFGGuidance", model=g.model, **g.texts, cfg=3.0)))


def fp8_with_lora(g):
    lora = {"on": True, "lora": "flux_lora.safetensors", "strength": 0.8}
    return (
        g.load_without_encoder("flux", 64, weight_dtype="fp8_e4m3fn")
        .patch("Power Lora Loader (rgthree)", lora_1=lora)
        .render()
    )


def packs_loader(g):
    return g.load(loader="CheckpointLoader|pysssss").render()


def wrapper(g):
    model = g.add(
        "WanVideoModelLoader", model="wrapped_wan.safetensors", base_precision="fp32", load_device="offload_device"
    )
    empty = g.add("WanVideoEmptyEmbeds", width=64, height=64, num_frames=5)
    settings = {"steps": 2, "cfg": 1.0, "seed": g.seed, "scheduler": "euler"}
    return g.add("WanVideoSampler", model=model, text_embeds=g.add("WrapperText"), image_embeds=empty, **settings)


def interpolation(g):
    return g.add("RIFE VFI", frames=g.load().render(latent=g.make_latent(2)), ckpt_name="rife49.pth", ensemble=False)


def ultimate_upscale(g):
    parts = {
        "image": plain(g),
        "vae": g.vae,
        "upscale_model": g.add("UpscaleModelLoader", model_name="twice.safetensors"),
    }
    return g.add(
        "UltimateSDUpscale", **g.list_settings(**parts), upscale_by=2.0, tile_width=128, tile_height=64, tile_padding=8
    )


def efficient(g):
    sizes = {"empty_latent_width": 64, "empty_latent_height": 64}
    loader = g.add("Efficient Loader", ckpt_name="xl.safetensors", positive="a fox", negative="blurry", **sizes)[0]
    g.model, positive, negative, latent, vae = ([loader, socket] for socket in range(5))
    g.texts = {"positive": positive, "negative": negative}
    return [g.sample("KSampler (Efficient)", latent, optional_vae=vae, preview_method="none")[0], 5]


def efficient_sampler(g, latent=None):
    """The pack keeps a result by its node's id, so that id is fixed."""
    g["efficient"] = g.pop(g.load().sample("KSampler (Efficient)", latent, optional_vae=g.vae)[0])
    return ["efficient", 5]


QUEUED = (face_detailer, ip_adapter, clown_sampler, clownshark_sampler, wan_nag, scheduled_cfg, wrapper, interpolation)
WORKFLOWS = (*QUEUED, passed, packs_loader, upscaled, ultimate_upscale)


class RealPacks(Case):
    """Each Python file of the packs gets a comment, as after an update."""

    SIZES = (f"ram_mib={AMPLE_RAM_MIB}",)

    @classmethod
    def list_real_packs(cls):
        return [cls.options.packs / name for name in PACKS]

    def test_ram_for_one_copy_of_a_wrappers_model(self):
        def count_own_loads():
            return self.pc.comfy.process.log.read_text(errors="replace").count(WRAPPERS_LOAD_LINE)

        loads = count_own_loads()
        self.serve(plain)  # The child has started, which needs more RAM.
        used_bytes = sum(usage.ram for usage in self.pc.gpus.usages().values())
        model_bytes = (self.pc.base / "models/diffusion_models/wrapped_wan.safetensors").stat().st_size
        self.addCleanup(self.pc.change, *self.SIZES)
        self.pc.change(f"ram_mib={SPARE_RAM_MIB + (used_bytes + 3 * model_bytes // 2 >> 20)}")
        results = [self.serve(wrapper, seed) for seed in range(2)]
        self.pc.change(*self.SIZES)
        self.assertEqual(count_own_loads(), loads, results[0].log)
        for seed, result in enumerate(results):
            self.assertEqual((result.engine, result.products), ("comfyui", 0), result.log)
            self.assert_like_fresh(result, wrapper, seed)
        self.assertGreater(count_own_loads(), loads)

    def test_a_sampler_that_keeps_its_results_in_a_variable_stays_in_comfyui(self):
        for build in (efficient_sampler, efficient):
            for seed in range(2):
                result = self.serve(build, seed)
                self.assertIn("tsc_utils.", result.log)
                self.assert_like_fresh(result, build, seed)

    def test_that_variable_decides_the_samplers_image(self):
        """The pack compares no noise mask, so ComfyUI alone returns the earlier latent. A worker would not."""

        def masked(g):
            mask = g.add("SolidMask", value=0.5, width=64, height=64)
            return efficient_sampler(g, g.add("SetLatentNoiseMask", samples=g.make_latent(), mask=mask))

        first, second = (self.pc.compute(self.pc.make(build, self.tag)) for build in (efficient_sampler, masked))
        numpy.testing.assert_array_equal(second.values, first.values)
        self.assertFalse(numpy.array_equal(self.pc.compute_fresh(masked).values, second.values))

    def test_the_ip_adapter_changes_the_image(self):
        """It patches blocks by their numbers, and silently skips those without attention."""
        without = self.pc.compute_fresh(lambda g: ip_adapter(g, weight=0.0))
        self.assertGreater(numpy.abs(self.pc.compute_fresh(ip_adapter).values - without.values).mean(), 1 / 255)

    def test_pixels_fp8_with_lora(self):
        """ComfyUI rounds the patched weights only after its first forward, so the reference has the same history."""
        served = [self.serve(fp8_with_lora, seed) for seed in range(2)]
        tag = self.pc.make_tag()
        for seed, result in enumerate(served):
            self.assertEqual((result.engine, result.products), ("comfyui", 0), result.log)
            numpy.testing.assert_array_equal(
                result.values, self.pc.compute(self.pc.make(fp8_with_lora, tag, seed)).values
            )


for workflow in WORKFLOWS:
    setattr(
        RealPacks,
        f"test_pixels_{workflow.__name__}",
        lambda self, build=workflow: self.assert_served(build, build) and None,
    )
for workflow in QUEUED:
    setattr(
        RealPacks, f"test_queue_{workflow.__name__}", lambda self, build=workflow: self.assert_queue_is_served(build)
    )
