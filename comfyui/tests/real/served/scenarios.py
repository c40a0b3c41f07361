# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the workflow of a seed. FLUX has a hand-written graph, and SDXL is recorded."""

import dataclasses
import random

SIDE = 64  # pixels
LORA_KINDS = ("lora", "loha", "lokr", "dora", "diff")
SAMPLERS = (
    "euler", "euler_ancestral", "euler_cfg_pp", "heun", "dpm_2", "lms", "dpmpp_2m", "dpmpp_2s_ancestral",
    "dpmpp_2m_sde", "lcm", "ipndm", "deis", "res_multistep", "ddim", "uni_pc",
)  # fmt: skip
SCHEDULERS = ("simple", "normal", "sgm_uniform", "karras", "exponential", "ddim_uniform", "beta", "linear_quadratic")
WEIGHT_DTYPES = ("fp8_e4m3fn", "fp8_e4m3fn_fast", "fp8_e5m2")
# These flags choose the type of the weights. With --force-fp32, the products stay in float32.
FLAGS = ("fp8_e4m3fn_unet", "fp8_e5m2_unet", "bf16_unet", "fp32_unet", "fp8_e4m3fn_text_enc", "bf16_text_enc")
GUIDANCE_PATCHES = {"RescaleCFG": {"multiplier": 0.7}, "CFGZeroStar": {}, "CFGNorm": {"strength": 1.0}}
PATCHES = {
    "flux": {
        **GUIDANCE_PATCHES,
        "ModelComputeDtype": {"dtype": "fp32"},
        "ModelSamplingFlux": {"max_shift": 1.15, "base_shift": 0.5, "width": SIDE, "height": SIDE},
        "SkipLayerGuidanceDiT": {
            "double_layers": "1", "single_layers": "2", "scale": 2.0, "start_percent": 0.0, "end_percent": 1.0,
            "rescaling_scale": 0.0,
        },
    },
    "xl": {
        **GUIDANCE_PATCHES,
        "ModelComputeDtype": {"dtype": "fp32"},
        "FreeU_V2": {"b1": 1.3, "b2": 1.4, "s1": 0.9, "s2": 0.2},
        "PerturbedAttentionGuidance": {"scale": 2.0},
        "ModelSamplingDiscrete": {"sampling": "v_prediction", "zsnr": False},
    },
}  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Workflow:
    """Calling it adds its nodes to a Graph, and returns the links of the latent and the image."""

    model: str = "diffusion_models/flux"
    weight_dtype: str = "default"
    loras: tuple = ()  # the kind and strength of each one
    patches: tuple = ()
    has_embedding: bool = False
    has_controlnet: bool = False
    has_upscaler: bool = False
    sampler: str = "euler"
    scheduler: str = "simple"
    steps: int = 2
    cfg: float = 1.0
    noise_seed: object = 1  # a number, or a function that adds a node to a Graph

    @property
    def family(self):
        return "flux" if self.model.endswith("flux") else "xl"

    def list_files(self):
        parts = ("text_encoders/clip_l", "vae/ae") if self.family == "flux" else ("checkpoints/xl",)
        loras = (f"loras/{self.family}_{kind}" for kind, _ in self.loras)
        optional = {
            "embeddings/style": self.has_embedding,
            "controlnet/edges": self.has_controlnet,
            "upscale_models/twice": self.has_upscaler,
        }
        return sorted({self.model, *parts, *loras, *(file for file, is_used in optional.items() if is_used)})

    def __call__(self, g):
        model, clip, vae = self._load(g)
        g.model = model
        for kind, strength in self.loras:
            inputs = {"model": model, "lora_name": f"{self.family}_{kind}.safetensors", "strength_model": strength}
            if self.family == "flux":
                model = g.add("LoraLoaderModelOnly", **inputs)
            else:
                model = g.add("LoraLoader", clip=clip, strength_clip=strength, **inputs)
                clip = [model[0], 1]
        for patch in self.patches:
            model = g.add(patch, model=model, **PATCHES[self.family][patch])
        positive = g.add("CLIPTextEncode", clip=clip, text="a red circle" + " embedding:style" * self.has_embedding)
        if self.has_controlnet:
            hint = g.add("EmptyImage", width=SIDE, height=SIDE, batch_size=1, color=255)
            controlnet = g.add("ControlNetLoader", control_net_name="edges.safetensors")
            positive = g.add("ControlNetApply", conditioning=positive, control_net=controlnet, image=hint, strength=0.8)
        # The tag is a whole number, so no forecast from another prompt can prevent a job.
        empty = g.add("EmptyLatentImage", width=SIDE, height=SIDE, batch_size=1, tag=g.tag)
        latent = g.add(
            "KSampler", model=model, positive=positive, negative=g.add("CLIPTextEncode", clip=clip, text="blue"),
            latent_image=empty, seed=self.noise_seed(g) if callable(self.noise_seed) else self.noise_seed,
            steps=self.steps, cfg=self.cfg, sampler_name=self.sampler, scheduler=self.scheduler, denoise=1.0,
        )  # fmt: skip
        image = g.add("VAEDecode", samples=latent, vae=vae)
        if self.has_upscaler:
            upscaler = g.add("UpscaleModelLoader", model_name="twice.safetensors")
            image = g.add("ImageUpscaleWithModel", upscale_model=upscaler, image=image)
        return latent, image

    def _load(self, g):
        if self.family == "flux":
            clip = g.add("CLIPLoader", clip_name="clip_l.safetensors", type="stable_diffusion")
            vae = g.add("VAELoader", vae_name="ae.safetensors")
        else:
            model = g.add("CheckpointLoaderSimple", ckpt_name="xl.safetensors")
            clip = [model[0], 1]
            vae = [model[0], 2]
        folder, _, name = self.model.partition("/")
        if folder == "diffusion_models":
            model = g.add("UNETLoader", unet_name=f"{name}.safetensors", weight_dtype=self.weight_dtype)
        return model, clip, vae


def build_unclip(g):
    """Adds a workflow whose checkpoint also has an image encoder."""
    loader = g.add("unCLIPCheckpointLoader", ckpt_name="unclip.safetensors")[0]
    seen = g.add("CLIPVisionEncode", clip_vision=[loader, 3], image=_add_image(g), crop="center")
    text = g.add("CLIPTextEncode", clip=[loader, 1], text="a red circle")
    positive = g.add(
        "unCLIPConditioning", conditioning=text, clip_vision_output=seen, strength=1.0, noise_augmentation=0.1
    )
    empty = g.add("EmptyLatentImage", width=SIDE, height=SIDE, batch_size=1, tag=g.tag)
    return _sample_and_decode(g, loader, positive, text, empty)


def build_image_to_video(g):
    """Adds a workflow whose checkpoint has an image encoder instead of a text encoder."""
    loader = g.add("ImageOnlyCheckpointLoader", ckpt_name="video.safetensors")[0]
    prepared = g.add(
        "SVD_img2vid_Conditioning", clip_vision=[loader, 1], init_image=_add_image(g), vae=[loader, 2], width=SIDE,
        height=SIDE, video_frames=2, motion_bucket_id=127, fps=6, augmentation_level=0.0,
    )[0]  # fmt: skip
    return _sample_and_decode(g, loader, [prepared, 0], [prepared, 1], [prepared, 2])


def _add_image(g):
    return g.add("EmptyImage", width=SIDE, height=SIDE, batch_size=1, color=255, tag=g.tag)


def _sample_and_decode(g, loader, positive, negative, empty):
    latent = g.add(
        "KSampler", model=[loader, 0], positive=positive, negative=negative, latent_image=empty, seed=1, steps=2,
        cfg=3.0, sampler_name="euler", scheduler="normal", denoise=1.0,
    )  # fmt: skip
    return latent, g.add("VAEDecode", samples=latent, vae=[loader, 2])


@dataclasses.dataclass(frozen=True)
class Scenario:
    seed: int
    workflow: Workflow
    flag: str  # of ComfyUI's command line, or ""
    replaced: str  # the file that is replaced after ComfyUI has loaded it, or ""


def draw(seed):
    rng = random.Random(seed)
    model = rng.choices(("diffusion_models/flux", "diffusion_models/unet", "checkpoints/xl"), (6, 1, 3))[0]
    workflow = Workflow(model)
    has_dtype = model.startswith("diffusion_models") and rng.random() < 0.25
    lora_count = rng.choices((0, 1, 2, 3), (3, 4, 2, 1))[0]
    patches = tuple(rng.sample(sorted(PATCHES[workflow.family]), rng.choices((0, 1, 2), (5, 4, 1))[0]))
    needs_negative = not GUIDANCE_PATCHES.keys().isdisjoint(patches)
    workflow = dataclasses.replace(
        workflow,
        weight_dtype=rng.choice(WEIGHT_DTYPES) if has_dtype else "default",
        loras=tuple((rng.choice(LORA_KINDS), rng.choice((1.0, 0.6, -0.4))) for _ in range(lora_count)),
        patches=patches,
        has_embedding=rng.random() < 0.2,
        has_controlnet=workflow.family == "xl" and rng.random() < 0.25,
        has_upscaler=rng.random() < 0.1,
        sampler=rng.choice(SAMPLERS),
        scheduler=rng.choice(SCHEDULERS),
        steps=rng.choice((2, 3)),
        cfg=3.0 if needs_negative else rng.choice((1.0, 3.0)),
        noise_seed=seed,
    )
    flag = rng.choice(FLAGS) if rng.random() < 0.15 else ""
    if "fp8" in workflow.weight_dtype + flag and rng.random() < 0.7:  # With a LoRA, it would stay in ComfyUI.
        workflow = dataclasses.replace(workflow, loras=())
    replaced = rng.choice(workflow.list_files()) if rng.random() < 0.1 else ""
    return Scenario(seed, workflow, flag, replaced)
