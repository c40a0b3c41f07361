# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A narrow VAE for each class that comfy.sd.VAE builds. ComfyUI has no list of them, so its source is searched."""

import bisect
import contextlib
import dataclasses
import inspect
import json
import re
from unittest import mock

import comfy.sd
import harness
import small
import torch

IMAGE, VIDEO, SOUND = (2, 32, 48), (5, 32, 32), (2, 8192, 2)
LTX_AUDIO = {
    "audio_vae": {
        "model": {
            "params": {
                "sampling_rate": 16000,
                "ddconfig": {
                    "double_z": True, "mel_bins": 64, "z_channels": 8, "resolution": 256, "in_channels": 2, "out_ch": 2,
                    "ch": 128, "ch_mult": [1, 1, 1], "num_res_blocks": 1, "attn_resolutions": [], "norm_type": "pixel",
                    "causality_axis": "height", "mid_block_add_attention": False,
                },
            }
        }
    },
    "vocoder": {"upsample_initial_channel": 64},
}  # fmt: skip


@dataclasses.dataclass
class VAE(small.Part):
    cls: str
    keys: dict | str  # by which ComfyUI detects the class, with their shapes where it reads them
    limits: dict = dataclasses.field(default_factory=dict)
    pixels: tuple | None = VIDEO  # None: only a latent is decoded
    latent: tuple | None = None
    metadata: dict | None = None
    rewritten: tuple[str, dict] = ("", {})  # the arguments of small.rewriting
    refusal: str = ""
    stages, packages = 1, ("comfy.ldm", "comfy.taesd")

    def __post_init__(self):
        self.name = f"vae/{self.cls}"

    @contextlib.contextmanager
    def shrink(self):
        with small.rewriting(*self.rewritten), super().shrink():
            yield

    def build(self) -> dict:
        """Returns the names and shapes of the file."""
        keys = {self.keys: (1,)} if isinstance(self.keys, str) else self.keys
        keys = {name: torch.zeros(shape) for name, shape in keys.items()}
        with self.shrink(), mock.patch.object(torch.nn.Module, "load_state_dict", return_value=([], [])):
            return {**keys, **comfy.sd.VAE(dict(keys), metadata=self.metadata).first_stage_model.state_dict()}

    def write(self, folder):
        harness.save(folder / "vae" / "a.safetensors", self.build(), self.metadata)

    def load(self, side):
        return side.node("VAELoader", "DistorchLoadVAE", vae_name="a.safetensors")[0]

    def run(self, vae, during):
        if self.pixels is None:
            latent = harness.noise(*self.latent)
        else:
            latent = run_batch(
                vae, vae.encode, harness.noise(*self.pixels) / 3 if self.pixels[-1] == 2 else small.image(*self.pixels)
            )
        during()
        return latent, run_batch(vae, vae.decode, latent if len(latent) > 1 else torch.cat([latent, latent.flip(-1)]))


def run_batch(vae, method, batch):
    """Encodes or decodes a batch. A local VAE takes one row at a time if that changes only the rounding."""

    def run_with(free_bytes):
        torch.manual_seed(0)
        with mock.patch.object(vae.patcher, "get_free_memory", return_value=free_bytes):
            return method(batch)

    if type(vae) is not comfy.sd.VAE:
        torch.manual_seed(0)  # some VAEs draw noise
        return method(batch)
    together = run_with(1 << 50)
    if len(together) == 1 or vae.patcher.object_patches:
        return together
    apart = run_with(0)
    return apart if (apart - together).norm() <= 1e-4 * together.norm() else together


class Renamed(VAE):
    """The file has other prefixes than the module."""

    def build(self):
        prefixes = {"dconv_encoder.": "student.dconv_encoder.", "decoder_model.": "pipeline."}
        return comfy.utils.state_dict_prefix_replace(super().build(), prefixes)


class Shape(VAE):
    def run(self, vae, during):
        during()
        return vae.decode(harness.noise(1, 64, 16), {"octree_resolution": 4, "num_chunks": 50, "enable_pbar": False})


class Upscaling(VAE):
    """The decoder also takes the frames of the small video."""

    def run(self, vae, during):
        during()
        return vae.decode(harness.noise(1, 48, 2, 4, 4), {"lq_images": small.image(2, 16, 16)})


class TooLarge(VAE):
    """The image fits on no agent, so ComfyUI decodes it in tiles."""

    def load(self, side):
        return super().load(side), side.is_remote

    def run(self, loaded, during):
        (vae, is_remote), latent = loaded, harness.noise(1, 4, 2, 600)
        during()
        if not is_remote:
            return vae.decode_tiled_(latent).movedim(1, -1)
        from comfyui.split_model.recording.deployment import RecordedTarget

        build, reserves = RecordedTarget._spec, []

        def reserving(target, *args):
            spec = build(target, *args)
            reserves[:] = reserves or [self._find_reserve(target.cluster.client(), spec)]
            return {**spec, "reserve": reserves[0]}

        with mock.patch.object(RecordedTarget, "_spec", reserving):
            return vae.decode(latent)

    def _find_reserve(self, client, spec: dict) -> int:
        """Returns the least reserve with which a spec fits nowhere."""
        from comfyui.errors import ClusterError

        reserves = range(0, 1 << 31, 1 << 18)

        def is_too_large(reserve):
            try:
                name = client.send("POST", "/v1/deployments", {"name": "probe", "spec": {**spec, "reserve": reserve}})[
                    "name"
                ]
            except ClusterError as e:
                return e.details["feasible"] is False
            client.call("DELETE", f"/v1/deployments/{name}")
            return False

        return reserves[bisect.bisect_left(reserves, True, key=is_too_large)]


def classes():
    """Returns the classes of first_stage_model, and for a generic engine that of its decoder."""
    source = inspect.getsource(comfy.sd.VAE.__init__)
    found = re.findall(r"""(?:first_stage_model = |decoder_config={'target': ")([\w.]+)""", source)
    names = {name.removeprefix("comfy.").removeprefix("ldm.") for name in found}
    return [f"vae/{name}" for name in sorted(names - {"None", "self.first_stage_model.eval", "AutoencodingEngine"})]


KL_KEYS = {"decoder.conv_in.weight": (128, 4), "decoder.up.3.upsample.conv.weight": (1,)}
SD_KEYS = {**KL_KEYS, "post_quant_conv.weight": (4, 4)}
KL, WIDE = {"ch": 32}, {"block_out_channels": 64}
FLUX = VAE("modules.diffusionmodules.model.Decoder", {**KL_KEYS, "decoder.conv_in.weight": (128, 16)}, KL, IMAGE)
WAN_KEYS = {"decoder.middle.0.residual.0.gamma": (1,), "decoder.head.0.gamma": (8,), "decoder.head.2.weight": (3,)}
WAN = VAE("wan.vae.WanVAE", {**WAN_KEYS, "encoder.conv1.weight": (8, 3)})
# The decoder's 1024 is also a number of frequencies, so its last block keeps its literals.
MUSIC_FLASH = {1024: 16, 2048: 32, 8192: 128, (256, 128, 1024, (1, 2)): (256, 128, 1024, (1, 2))}
SD = VAE("AutoencoderKL", SD_KEYS, KL, IMAGE)


def cases():
    cogvideo = {"decoder.conv_in.conv.weight": (1, 16), "decoder.mid_block.resnets.0.norm1.norm_layer.weight": (1,)}
    return [
        SD,
        FLUX,
        VAE("AutoencoderKL:flux2", {**SD_KEYS, "bn.running_mean": (1,)}, KL, IMAGE),
        VAE(
            "AutoencoderKL:hunyuan video",
            {"decoder.conv_in.conv.weight": (1, 16), "post_quant_conv.weight": (16, 16)},
            KL,
        ),
        TooLarge("AutoencoderKL:fits nowhere", SD_KEYS, {**KL, "num_res_blocks": 1}),
        VAE("modules.temporal_ae.VideoDecoder", "decoder.mid.block_1.mix_factor", KL, (3, 32, 32)),
        VAE("taesd.taesd.TAESD", {"taesd_decoder.1.weight": (64, 4)}, {}, IMAGE),
        VAE("taesd.taehv.TAEHV", {"decoder.22.bias": (3,), "decoder.1.weight": (256, 16)}),
        VAE("StageA", "vquantizer.codebook.weight", {"c_hidden": 32, "bottleneck_blocks": 2}, IMAGE),
        VAE("StageC_coder", "encoder.backbone.1.0.block.0.1.num_batches_tracked", {"c_hidden": 32}, (2, 64, 64)),
        VAE("seedvr.vae.VideoAutoencoderKLWrapper", "decoder.up_blocks.2.upsamplers.0.upscale_conv.weight", WIDE),
        Renamed(
            "mage_flow.vae.MageVAE",
            "student.dconv_encoder.proj_out.weight",
            {"num_blocks": 2, "num_cond_blocks": 1},
            IMAGE,
        ),
        VAE(
            "lightricks.vae.na_diffusion_decoder.CausalDiffusionVAE",
            {"decoder.conv_in_x_t.weight": (1,), "decoder.conv_in.weight": (1, 128)},
            {"base_channels": 16, "stage_channels": (1024, 512, 256, 256, 128), "stage_depths": 1},
            (9, 64, 64),
        ),
        VAE(
            "lightricks.vae.causal_video_autoencoder.VideoVAE",
            "decoder.up_blocks.0.res_blocks.0.conv1.conv.weight",
            {"base_channels": 32},
            (9, 64, 64),
        ),
        VAE("hunyuan_video.vae.Decoder", {"decoder.conv_in.weight": (1, 64)}, {"block_out_channels": 128}, (2, 64, 64)),
        VAE("hunyuan_video.vae_refiner.Decoder", {"decoder.conv_in.conv.weight": (1, 32)}, WIDE),
        VAE(
            "genmo.vae.model.VideoVAE",
            "decoder.blocks.2.blocks.3.stack.5.weight",
            {"base_channels": 32, "num_res_blocks": 1},
            (7, 16, 16),
        ),
        VAE(
            "cogvideo.vae.AutoencoderKLCogVideoX",
            {**cogvideo, "encoder.conv_out.conv.weight": (32,)},
            {"block_out_channels": 32},
        ),
        VAE("cosmos.vae.CausalContinuousVideoTokenizer", "decoder.unpatcher3d.wavelets", {"channels": 16}, (9, 32, 32)),
        WAN,
        VAE(
            "wan.vae2_2.WanVAE",
            {**WAN_KEYS, "decoder.upsamples.0.upsamples.0.residual.2.weight": (1,)},
            {"dec_dim": 16, "num_res_blocks": 1},
        ),
        VAE(
            "wan.vae2_2.WanVAE:qwen image 2.1",
            {
                **WAN_KEYS,
                "decoder.upsamples.0.upsamples.0.residual.2.weight": (1,),
                "decoder.head.2.weight": (4, 8, 1, 3, 3),
                "encoder.conv1.weight": (8, 4),
            },
            {"num_res_blocks": 1},
            IMAGE,
        ),
        Upscaling(
            "wan.model_vsr.RelayFlash",
            {"lr_encoder.layers.0.weight": (1,), "condition_encoder.projection.weight": (1,)},
            {"dim": 128, "depth": 2, "num_heads": 2, "kv_groups": 1, "hidden_dim": 64},
            metadata={"config": json.dumps({"upscale_factor": 4})},
        ),
        VAE(
            "ace.music_flash_decoder.AceMusicFlashDecoder",
            {"bottleneck_block.act.inverse_beta": (1,), "pre_split_block.transposed_conv.weight": (1,)},
            pixels=None,
            latent=(1, 128, 2),
            rewritten=("comfy.ldm.ace.music_flash_decoder", MUSIC_FLASH),
            refusal="aten.unfold_backward.*ComfyUI's own loader",  # a part of istft
        ),
        VAE(
            "minimax_music.dav.MiniMaxMusic3DAV",
            {"dec_in_proj.weight": (1,), "decoder.model.0.weight_g": (1,)},
            pixels=None,
            latent=(1, 128, 4),
            rewritten=("comfy.ldm.minimax_music.dav", {1024: 32, 1536: 64}),
        ),
        Shape("hunyuan3d.vae.ShapeVAE", "geo_decoder.cross_attn_decoder.ln_1.bias", {"width": 32, "heads": 2}),
        VAE("AudioOobleckVAE", "decoder.layers.1.layers.0.beta", {"c_mults": 1}, SOUND),
        VAE("audio.vae_sa3.SA3AudioVAE", "decoder.layers.3.transformers.0.pre_norm.alpha", {"c_mults": 1}, SOUND),
        VAE(
            "lightricks.vae.audio_vae.AudioVAE",
            "vocoder.resblocks.0.convs1.0.weight",
            {},
            None,
            (2, 8, 4, 16),
            {"config": json.dumps(LTX_AUDIO)},
        ),
    ]
