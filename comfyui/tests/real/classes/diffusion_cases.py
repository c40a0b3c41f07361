# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A small model of at least six blocks for each class in comfy.supported_models.models.

ComfyUI's own detection chooses the class. It takes the widths of published models for granted, so both sides then
replace these by the settings of the table.
"""

import contextlib
import dataclasses
import functools
import json
import types
from unittest import mock

import comfy.ldm.modules.attention
import comfy.model_detection
import comfy.model_management
import comfy.nested_tensor
import comfy.sample
import comfy.supported_models
import comfy.text_encoders.qwen35
import harness
import small
import torch
from harness import noise

STEPS, CFG, TOKENS = 3, 2.0, 7
# Detection compares these with the published values, which the small models only pretend to have.
PUBLISHED_WIDTHS = ("model_channels", "context_dim", "transformer_depth", "dim", "model_dim", "cond_seq_dim")
CHECKPOINT_PREFIX = "model.diffusion_model."  # ComfyUI's loader removes it
READS = r"reads .*\.py"  # the refusal of a model whose Python reads values in every block, with the line at fault


@dataclasses.dataclass
class Model(harness.Case):
    cls: str
    settings: dict  # of the unet_config, beside those that the class is detected by
    latent: tuple | list  # the shape after the batch, or a list of such shapes for a nested latent
    text: int | tuple = 48  # the width of the text, or its shape after the batch
    conds: dict = dataclasses.field(default_factory=dict)  # a tuple stands for noise of that shape
    tensors: dict = dataclasses.field(default_factory=dict)  # shapes of further tensors of the file
    metadata: dict | None = None
    prefix: str = ""  # of the names in the file
    # Detection finds these settings only at the published width.
    pretended: dict = dataclasses.field(default_factory=dict)
    is_detected: bool = True  # False if detection finds the class itself only at the published width
    rewritten: tuple[str, dict] = ("", {})  # the arguments of small.rewriting
    rows: int = 1  # of the batch, which are the frames of Stable Video Diffusion
    stages: int = 3
    refusal: str = ""

    def __post_init__(self):
        self.name, self.file = f"diffusion/{self.cls}", f"{self.cls}.safetensors"

    def write(self, folder):
        """Builds the model twice, because detection adds settings that change its weights."""
        cls = getattr(comfy.supported_models, self.cls)
        prefix = self.prefix if self.prefix == CHECKPOINT_PREFIX else ""
        with self.shrink():
            weights = self._build(cls({**cls.unet_config, **self.settings}))
            detected = comfy.model_detection.model_config_from_unet(weights, prefix, metadata=self.metadata)
            assert type(detected) is cls, f"ComfyUI detects {type(detected).__name__}"
            harness.save(folder / "diffusion_models" / self.file, self._build(detected), self.metadata)

    def _build(self, config) -> dict:
        config.unet_config.update(self.settings)
        config.set_inference_dtype(torch.float32, None)
        further = {name: noise(*shape) for name, shape in self.tensors.items()}
        return config.get_model(dict(further)).diffusion_model.state_dict(prefix=self.prefix) | further

    @contextlib.contextmanager
    def shrink(self):
        match = comfy.model_detection.model_config_from_unet_config
        own = getattr(comfy.supported_models, self.cls).unet_config
        published = {k: v for k, v in own.items() if k in PUBLISHED_WIDTHS}
        detect = comfy.model_detection.detect_unet_config if self.is_detected else lambda *args, **kwargs: dict(own)

        def match_and_shrink(unet_config, *args, **kwargs):
            config = match(unet_config | published | self.pretended, *args, **kwargs)
            config.unet_config.update({k: unet_config[k] for k in published if k in unet_config}, **self.settings)
            return config

        with (
            mock.patch.multiple(
                comfy.model_detection, model_config_from_unet_config=match_and_shrink, detect_unet_config=detect
            ),
            small.rewriting(*self.rewritten),
        ):
            yield

    def load_unpatched(self, side):
        inputs = {"model": self.file, "dtype": "f32", "virtual_vram_gb": 0.0, "allocation": ""}
        inputs = inputs if side.is_remote else {"unet_name": self.file, "weight_dtype": "default"}
        model = side.node("UNETLoader", "DistorchLoadDiffusionModel", **inputs)[0].clone()
        assert type(model.model.model_config).__name__ == self.cls
        return model

    def load(self, side):
        model = self.load_unpatched(side)
        assert not (side.is_remote and model.remote and (found := model.forms.find_replaced_code(model))), (
            f"ComfyUI's own code counts as {found}"
        )
        assert not (side.is_remote and model.remote and (found := model.remote.differences)), (
            f"the cluster takes the file for a known family, in spite of {found}"
        )
        # With a patch inside the model, a known family is recorded too. Its hand-written graph has other bits.
        model.add_wrapper_with_key(
            "diffusion_model", "identity", lambda executor, *args, **kwargs: executor(*args, **kwargs)
        )
        return model

    def run(self, model, during):
        if isinstance(self.latent, list):
            x = comfy.nested_tensor.NestedTensor([noise(self.rows, *shape) for shape in self.latent])
        else:
            x = noise(self.rows, *self.latent)
        return comfy.sample.sample(
            model, x, STEPS, CFG, "euler", "simple", self._condition(1), self._condition(2), x * 0,
            callback=lambda step, *_: step == 0 and during(), disable_pbar=True, seed=1)

    def _condition(self, seed: int) -> list:
        shape = (TOKENS, self.text) if isinstance(self.text, int) else self.text
        conds = {k: noise(*v, seed=seed) if isinstance(v, tuple) else v for k, v in self.conds.items()}
        return [[noise(1, *shape, seed=seed), conds]]


class ImageModel(Model):
    """A model that nodes call without a sampler. latent holds the shape of the image, and conds further arguments."""

    def run(self, model, during):
        comfy.model_management.load_model_gpu(model)
        first = model.model.diffusion_model(noise(1, *self.latent), **self.conds)
        during()
        return first, model.model.diffusion_model(noise(1, *self.latent, seed=1), **self.conds)


class PixelShuffling(Model):
    """On a CPU, pixel_shuffle keeps the channels last, so the next convolution rounds unlike a recorded one."""

    @contextlib.contextmanager
    def shrink(self):
        shuffle = torch.nn.PixelShuffle.forward
        with (
            super().shrink(),
            mock.patch.object(torch.nn.PixelShuffle, "forward", lambda layer, x: shuffle(layer, x).contiguous()),
        ):
            yield


def pooled(width: int, **more) -> dict:
    return {"pooled_output": (1, width), **more}


def ones(*shape, dtype=torch.long):
    return torch.ones(shape, dtype=dtype)


def stored(**settings) -> dict:
    """Returns the metadata from which detection reads settings."""
    return {"config": json.dumps({"transformer": settings})}


IMAGE4, IMAGE16, FRAME, VIDEO = (4, 8, 8), (16, 8, 6), (16, 1, 8, 6), (16, 3, 8, 6)
VISION = {"clip_vision_output": types.SimpleNamespace(penultimate_hidden_states=noise(1, 257, 1280))}

UNET = dict(
    image_size=32,
    use_spatial_transformer=True,
    legacy=False,
    in_channels=4,
    out_channels=4,
    model_channels=32,
    context_dim=48,
    num_heads=2,
    num_head_channels=-1,
    channel_mult=[1, 2],
    num_res_blocks=[2, 2],
    transformer_depth=[1] * 4,
    transformer_depth_output=[1] * 6,
    transformer_depth_middle=1,
)
ADM = dict(
    UNET, num_classes="sequential", num_res_blocks=[1, 1], transformer_depth=[1, 1], transformer_depth_output=[1] * 4
)
XL = {
    **ADM,
    "channel_mult": [1, 2, 2],
    "num_res_blocks": [1] * 3,
    "transformer_depth": [0, 1, 2],
    "transformer_depth_output": [0, 0, 1, 1, 2, 2],
}
SVD = dict(
    ADM,
    in_channels=8,
    extra_ff_mix_layer=True,
    use_spatial_context=True,
    merge_strategy="learned_with_images",
    merge_factor=0.0,
    video_kernel_size=[3, 1, 1],
)
FLUX = dict(
    in_channels=16,
    out_channels=16,
    vec_in_dim=32,
    context_in_dim=48,
    hidden_size=128,
    mlp_ratio=4.0,
    num_heads=1,
    depth=3,
    depth_single_blocks=3,
    axes_dim=[16, 56, 56],
    theta=10000,
    patch_size=2,
    qkv_bias=True,
    txt_ids_dims=[],
)
CHROMA = dict(FLUX, in_channels=64, out_channels=64, vec_in_dim=None, in_dim=64, out_dim=128, hidden_dim=64, n_layers=2)
RADIANCE = dict(
    CHROMA,
    in_channels=3,
    out_channels=3,
    patch_size=4,
    nerf_hidden_size=8,
    nerf_mlp_ratio=2,
    nerf_depth=2,
    nerf_max_freqs=4,
    nerf_tile_size=512,
    nerf_final_head_type="conv",
    nerf_embedder_dtype=torch.float32,
    use_x0=False,
    use_sequential_txt_ids=False,
)
HUNYUAN = dict(
    in_channels=16,
    out_channels=16,
    vec_in_dim=32,
    context_in_dim=48,
    hidden_size=128,
    mlp_ratio=4.0,
    num_heads=1,
    depth=3,
    depth_single_blocks=3,
    axes_dim=[16, 56, 56],
    theta=256,
    patch_size=[1, 2, 2],
    qkv_bias=True,
    guidance_embed=True,
    byt5=False,
    meanflow=False,
    use_cond_type_embedding=False,
    vision_in_dim=None,
    meanflow_sum=False,
)
HUNYUAN15 = dict(
    HUNYUAN,
    in_channels=65,
    out_channels=32,
    vec_in_dim=None,
    patch_size=[1, 1, 1],
    vision_in_dim=1152,
    use_cond_type_embedding=True,
    depth=6,
    depth_single_blocks=0,
)
WAN = dict(dim=128, num_heads=1, ffn_dim=2048, num_layers=6, in_dim=16, out_dim=16, text_dim=48)
COSMOS = dict(
    max_img_h=16,
    max_img_w=16,
    max_frames=8,
    out_channels=16,
    patch_spatial=2,
    patch_temporal=1,
    model_channels=96,
    num_blocks=6,
    num_heads=2,
    crossattn_emb_channels=48,
    pos_emb_cls="rope3d",
    use_adaln_lora=True,
    adaln_lora_dim=16,
)
LUMINA = dict(
    in_channels=16,
    dim=96,
    cap_feat_dim=48,
    n_layers=6,
    qk_norm=True,
    n_heads=4,
    n_kv_heads=2,
    axes_dims=[8, 8, 8],
    axes_lens=[300, 512, 512],
)
ZIMAGE = dict(
    LUMINA,
    dim=256,
    n_kv_heads=4,
    axes_dims=[16, 24, 24],
    ffn_dim_multiplier=1.0,
    z_image_modulation=True,
    time_scale=1000.0,
    pad_tokens_multiple=32,
)
LTXV = dict(
    in_channels=128,
    cross_attention_dim=64,
    attention_head_dim=32,
    num_attention_heads=2,
    caption_channels=48,
    num_layers=6,
)
LTXAV = dict(
    LTXV,
    num_layers=12,
    attention_head_dim=32,
    num_attention_heads=4,
    cross_attention_dim=128,
    audio_cross_attention_dim=48,
    audio_attention_head_dim=12,
    audio_num_attention_heads=4,
    rope_type="split",
    connector_num_layers=1,
    connector_attention_head_dim=12,
    connector_num_attention_heads=4,
    audio_connector_attention_head_dim=12,
    audio_connector_num_attention_heads=4,
)
AUDIO = dict(
    embed_dim=128,
    num_heads=2,
    depth=6,
    cond_token_dim=768,
    global_cond_dim=1536,
    project_cond_tokens=True,
    io_channels=64,
)
PIXART = dict(mlp_ratio=16.0, hidden_size=192, num_heads=2, depth=6, caption_channels=48)
HYDIT = dict(
    hidden_size=128, num_heads=2, depth=6, text_states_dim=48, text_states_dim_t5=32, text_len=TOKENS, text_len_t5=5
)
HYDIT_CONDS = dict(attention_mask=ones(1, TOKENS), conditioning_mt5xl=(1, 5, 32), attention_mask_mt5xl=ones(1, 5))
PIXELDIT = dict(
    num_groups=2,
    hidden_size=64,
    pixel_hidden_size=4,
    pixel_depth=3,
    pixel_attn_hidden_size=32,
    pixel_num_groups=2,
    patch_depth=6,
    txt_embed_dim=48,
    txt_max_length=16,
)
HUNYUAN3D = dict(hidden_size=64, num_heads=2, context_in_dim=48, depth=3, depth_single_blocks=3)
OMNIGEN = dict(
    hidden_size=48,
    num_attention_heads=2,
    num_kv_heads=1,
    multiple_of=32,
    axes_dim_rope=[8, 8, 8],
    num_layers=6,
    num_refiner_layers=1,
)
QWEN = dict(
    num_layers=6, attention_head_dim=32, num_attention_heads=2, joint_attention_dim=48, axes_dims_rope=(8, 12, 12)
)
KANDINSKY = dict(
    in_text_dim=48,
    in_text_dim2=32,
    time_dim=32,
    model_dim=128,
    ff_dim=128,
    num_text_blocks=1,
    num_visual_blocks=6,
    axes_dims=(16, 24, 24),
)
COGVIDEO = dict(
    num_attention_heads=1, time_embed_dim=32, text_embed_dim=48, num_layers=6, use_rotary_positional_embeddings=True
)
IDEOGRAM = dict(
    num_layers=6,
    num_attention_heads=2,
    attention_head_dim=32,
    intermediate_size=2048,
    adaln_dim=32,
    llm_features_dim=48,
    mrope_section=[6, 5, 5],
)
DIRECT3D = dict(hidden_size=96, context_dim=48, num_heads=2, decoder_channels=2, num_decoder_blocks=1)
DIRECT3D_CONDS = dict(
    direct3d_coords=torch.tensor([[i, i // 2, 1] for i in range(9)]), direct3d_coord_counts=[9], direct3d_resolution=128
)
MUSIC_FLASH_BLOCKS = functools.partial(
    comfy.text_encoders.qwen35.Qwen35Config,
    hidden_size=256,
    intermediate_size=256,
    num_attention_heads=1,
    num_key_value_heads=1,
    linear_num_key_heads=2,
    linear_num_value_heads=2,
)
# On a CPU, this function ignores --use-pytorch-cross-attention.
PYTORCH_ATTENTION = {"optimized_attention_for_device": lambda device: comfy.ldm.modules.attention.attention_pytorch}
SENSENOVA = dict(HIDDEN_SIZE=256, INTERMEDIATE_SIZE=1024, NUM_LAYERS=6, NUM_HEADS=2, NUM_KV_HEADS=1)
SAM = dict(
    img_size=112, pretrain_img_size=56, embed_dim=64, depth=6, window_size=4, global_att_blocks=(2, 5), num_queries=8
)
SECONDS_START, SECONDS_TOTAL = (
    f"conditioner.conditioners.seconds_{which}.embedder.embedding." for which in ("start", "total")
)
SECONDS = {
    p + name: shape
    for p in (SECONDS_START, SECONDS_TOTAL)
    for name, shape in {"0.weights": (128,), "1.weight": (768, 257), "1.bias": (768,)}.items()
}

MODELS = [
    *(Model(cls, UNET, IMAGE4) for cls in ("SD15", "SD20")),
    *(Model(cls, ADM, IMAGE4) for cls in ("SD21UnclipL", "SD21UnclipH", "LotusD")),
    *(
        Model(cls, XL, IMAGE4, conds=pooled(1280))
        for cls in ("SDXL", "SDXLRefiner", "SSD1B", "Segmind_Vega", "KOALA_700M", "KOALA_1B")
    ),
    Model("SD15_instructpix2pix", {**UNET, "in_channels": 8}, IMAGE4),
    Model("SDXL_instructpix2pix", {**XL, "in_channels": 8}, IMAGE4, conds=pooled(1280)),
    Model(
        "Stable_Zero123",
        {**UNET, "in_channels": 8, "context_dim": 768},
        IMAGE4,
        772,
        tensors={"cc_projection.weight": (768, 772), "cc_projection.bias": (768,)},
    ),
    Model(
        "SD_X4Upscaler",
        {**UNET, "in_channels": 7, "num_classes": 1000, "disable_self_attentions": [True, False]},
        IMAGE4,
    ),
    *(Model(cls, SVD, IMAGE4, (1, 48)) for cls in ("SVD_img2vid", "SV3D_u", "SV3D_p")),
    Model(
        "Stable_Cascade_C",
        dict(
            c_cond=32, c_hidden=[128, 128], nhead=[2, 2], blocks=[[2, 2], [2, 2]], c_clip_text=48, c_clip_text_pooled=32
        ),
        IMAGE16,
        conds=pooled(32),
    ),
    Model(
        "Stable_Cascade_B",
        dict(
            c_cond=32,
            c_hidden=[128] * 4,
            nhead=[-1, -1, 2, 2],
            blocks=[[1] * 4] * 2,
            block_repeat=[[1] * 4, [2, 1, 1, 1]],
            c_clip=48,
        ),
        (4, 32, 32),
        conds=pooled(48, stable_cascade_prior=(1, 16, 2, 2)),
    ),
    Model(
        "SD3",
        dict(
            patch_size=2,
            depth=6,
            input_size=None,
            adm_in_channels=32,
            num_patches=64,
            pos_embed_max_size=8,
            qk_norm="rms",
            x_block_self_attn_layers=[0],
            mlp_ratio=1.0,
            context_embedder_config={"target": "torch.nn.Linear", "params": {"in_features": 48, "out_features": 384}},
        ),
        IMAGE16,
        conds=pooled(32),
    ),
    Model("StableAudio", AUDIO, (64, 12), 768, tensors=SECONDS),
    Model(
        "StableAudio3",
        dict(AUDIO, io_channels=256, global_cond_dim=768, global_cond_type="adaLN", timestep_features_type="expo"),
        (256, 12),
        768,
        tensors={SECONDS_TOTAL + "1.weight": (768, 256), SECONDS_TOTAL + "1.bias": (768,)},
    ),
    Model(
        "AuraFlow",
        dict(dim=64, n_heads=2, global_conddim=64, n_layers=6, n_double_layers=3, max_seq=64, cond_seq_dim=48),
        IMAGE4,
    ),
    Model("PixArtAlpha", dict(PIXART, micro_condition=True), (4, 40, 28), conds=dict(width=224, height=320)),
    Model("PixArtSigma", dict(PIXART, micro_condition=False), (4, 40, 28)),
    Model("HunyuanDiT", HYDIT, IMAGE4, conds=HYDIT_CONDS),
    Model(
        "HunyuanDiT1",
        dict(HYDIT, hidden_size=1408, num_heads=16, mlp_ratio=0.125, size_cond=True, use_style_cond=True),
        IMAGE4,
        conds=HYDIT_CONDS,
    ),
    *(Model(cls, FLUX, IMAGE16, conds=pooled(32)) for cls in ("Flux", "FluxSchnell")),
    Model("FluxInpaint", {**FLUX, "in_channels": 96}, IMAGE16, conds=pooled(32)),
    Model("LongCatImage", dict(FLUX, vec_in_dim=None, context_in_dim=3584, txt_ids_dims=[1, 2]), IMAGE16, 3584),
    Model(
        "Flux2",
        dict(
            FLUX,
            in_channels=128,
            out_channels=128,
            patch_size=1,
            vec_in_dim=None,
            axes_dim=[32] * 4,
            mlp_ratio=3.0,
            qkv_bias=False,
            guidance_embed=True,
            global_modulation=True,
            mlp_silu_act=True,
            ops_bias=False,
            txt_ids_dims=[3],
            depth=6,
            depth_single_blocks=9,
        ),
        (128, 6, 4),
    ),
    Model("Flux3", dict(hidden_size=256, num_heads=2, depth=2, depth_single_blocks=24), (128, 6, 4), 20480),
    Model("Chroma", CHROMA, IMAGE16),
    Model("ChromaRadiance", RADIANCE, (3, 16, 12)),
    Model(
        "Lens", dict(num_layers=6, num_attention_heads=1, enc_hidden_dim=24, selected_layer_index=(0, 1)), (128, 6, 4)
    ),
    Model(
        "GenmoMochi",
        dict(
            depth=6,
            num_heads=2,
            hidden_size_x=48,
            mlp_ratio_x=256.0,
            hidden_size_y=32,
            in_channels=12,
            t5_feat_dim=48,
            use_t5=True,
            qk_norm=True,
        ),
        (12, 3, 8, 6),
        conds=dict(attention_mask=ones(1, TOKENS)),
    ),
    Model("LTXV", LTXV, (128, 3, 4, 4), conds=dict(attention_mask=ones(1, TOKENS)), metadata=stored(**LTXV)),
    Model(
        "LTXAV", LTXAV, [(128, 3, 4, 4), (8, 5, 16)], 48, dict(unprocessed_ltxav_embeds=True), metadata=stored(**LTXAV)
    ),
    Model("HunyuanVideo", HUNYUAN, VIDEO, conds=pooled(32)),
    Model("HunyuanVideoI2V", {**HUNYUAN, "in_channels": 33}, VIDEO, conds=pooled(32)),
    Model("HunyuanVideoSkyreelsI2V", {**HUNYUAN, "in_channels": 32}, VIDEO, conds=pooled(32)),
    Model(
        "HunyuanImage21",
        dict(HUNYUAN, in_channels=64, out_channels=64, vec_in_dim=None, patch_size=[1, 1], axes_dim=[64, 64]),
        (64, 4, 6),
    ),
    Model(
        "HunyuanImage21Refiner",
        dict(HUNYUAN, in_channels=128, out_channels=64, vec_in_dim=None, patch_size=[1, 1, 1]),
        (64, 1, 4, 6),
    ),
    Model("HunyuanVideo15", HUNYUAN15, (32, 2, 4, 4), conds=dict(pooled_output=None)),
    Model(
        "HunyuanVideo15_SR_Distilled", {**HUNYUAN15, "in_channels": 98}, (32, 2, 4, 4), conds=dict(pooled_output=None)
    ),
    *(Model(cls, COSMOS, VIDEO) for cls in ("CosmosT2V", "CosmosI2V", "CosmosT2IPredict2", "CosmosI2VPredict2")),
    Model(
        "Anima",
        dict(COSMOS, in_channels=16, crossattn_emb_channels=1024),
        FRAME,
        1024,
        dict(t5xxl_ids=torch.arange(5), t5xxl_weights=(5,)),
    ),
    Model("Lumina2", LUMINA, IMAGE16),
    Model("ZImage", ZIMAGE, IMAGE16),
    Model(
        "MingImage",
        ZIMAGE,
        FRAME,
        conds=dict(direct_context=(1, 5, 256), reference_latents=[noise(1, *FRAME)]),
        pretended=dict(image_model="ming_image"),
    ),
    Model(
        "ZImagePixelSpace",
        dict(
            ZIMAGE,
            in_channels=3,
            patch_size=4,
            decoder_in_channels=48,
            decoder_hidden_size=32,
            decoder_num_res_blocks=2,
            decoder_max_freqs=4,
        ),
        (3, 16, 12),
        pretended=dict(image_model="zimage_pixel"),
    ),
    Model("PixelDiTT2I", PIXELDIT, (3, 32, 32), prefix="core."),
    Model(
        "PiD",
        dict(PIXELDIT, lq_hidden_dim=32, lq_num_res_blocks=1, lq_interval=2),
        (3, 64, 64),
        conds=dict(lq_latent=(1, 16, 2, 2), degrade_sigma=torch.zeros(1)),
    ),
    Model("WAN21_T2V", WAN, VIDEO),
    Model("WAN21_CausalAR_T2V", WAN, VIDEO, metadata=stored(causal_ar=True)),
    Model("WAN21_FlowRVS", WAN, VIDEO, metadata=stored(model_type="flow_rvs")),
    Model("WAN22_T2V", dict(WAN, in_dim=48, out_dim=48), (48, 3, 6, 4)),
    Model("WAN21_I2V", {**WAN, "in_dim": 36}, VIDEO, conds=VISION),
    Model("WAN21_FunControl2V", {**WAN, "in_dim": 48}, VIDEO, conds=VISION),
    Model("WAN21_Vace", dict(WAN, vace_layers=2, vace_in_dim=96), VIDEO),
    Model("WAN21_Camera", {**WAN, "in_dim": 32}, VIDEO, conds=dict(VISION, camera_conditions=(1, 24, 3, 64, 48))),
    Model("WAN22_Camera", {**WAN, "in_dim": 36}, VIDEO, conds=dict(camera_conditions=(1, 24, 3, 64, 48))),
    Model(
        "WAN22_S2V",
        dict(WAN, audio_dim=16, audio_inject_layers=[0, 4]),
        VIDEO,
        conds=dict(audio_embed=(1, 25, 16, 12), reference_latents=[noise(1, *FRAME)]),
    ),
    Model("WAN21_HuMo", WAN, VIDEO),
    Model("WAN22_Animate", {**WAN, "in_dim": 36}, VIDEO, conds=dict(VISION, pose_video_latent=(1, 16, 2, 8, 6))),
    Model("WAN_Animate2", {**WAN, "in_dim": 36}, VIDEO, conds=VISION, metadata=stored(model_type="animate2")),
    *(
        Model(cls, {**WAN, "in_dim": 20}, VIDEO, conds=dict(pose_video_latent=(1, 16, 3, 4, 4)))
        for cls in ("WAN21_SCAIL", "WAN21_SCAIL2")
    ),
    Model("WAN22_WanDancer", dict(WAN, in_dim=36, audio_inject_layers=[0, 4]), VIDEO, conds=VISION),
    Model(
        "WAN22_RelayVSR",
        dict(WAN, in_dim=48, out_dim=48, text_len=8),
        (48, 2, 4, 6),
        conds=dict(lq_images=(2, 16, 24, 3)),
        rewritten=("comfy.ldm.wan.model_vsr", {768: 16, 3072: 16}),
    ),
    Model(
        "PAN2",
        dict(dim=128, num_heads=1, num_layers=6, text_dim=48, num_refiner_layers=1),
        (48, 3, 6, 4),
    ),
    *(
        Model(cls, dict(DIRECT3D, depth=depth), (512, 9, 1), conds=DIRECT3D_CONDS)
        for cls, depth in (("Direct3DV3", 7), ("Direct3DV3_1_1", 22))
    ),
    Model("Hunyuan3Dv2", HUNYUAN3D, (64, 12)),
    Model("Hunyuan3Dv2mini", {**HUNYUAN3D, "depth": 8}, (64, 12)),
    Model(
        "Hunyuan3Dv2_1",
        dict(hidden_size=64, num_heads=2, context_dim=48, depth=7, num_experts=3, guidance_cond_proj_dim=None),
        (64, 12),
        refusal=READS,
    ),
    Model(
        "TripoSplat",
        dict(q_token_length=12, model_channels=128, cond_channels=48, num_blocks=6, num_refiner_blocks=1),
        [(12, 16), (1, 5)],
    ),
    Model(
        "Trellis2",
        dict(resolution=64, model_channels=96, mlp_ratio=24.0, num_heads=2, cond_channels=48, num_blocks=6),
        (32, 9, 1),
        conds=dict(
            embeds=(1, TOKENS, 48),
            trellis2_generation_mode="shape_generation",
            trellis2_coords=torch.tensor([[0, i, i // 2, 1] for i in range(9)], dtype=torch.int32),
        ),
    ),
    Model(
        "HiDream",
        dict(
            patch_size=2,
            in_channels=16,
            num_layers=3,
            num_single_layers=3,
            attention_head_dim=32,
            num_attention_heads=2,
            caption_channels=[48, 48],
            text_emb_dim=32,
            axes_dims_rope=[16, 8, 8],
            llama_layers=[0, 1, 0, 1, 0, 1],
        ),
        IMAGE16,
        conds=pooled(32, conditioning_llama3=(1, 2, 5, 48)),
        refusal=READS,
    ),
    Model(
        "HiDreamO1",
        dict(
            text_config_overrides=dict(
                hidden_size=32,
                intermediate_size=16384,
                num_hidden_layers=9,
                num_attention_heads=2,
                num_key_value_heads=1,
            ),
            vision_config_overrides=dict(hidden_size=32, intermediate_size=32, depth=1, num_heads=2),
        ),
        (3, 64, 64),
        conds=dict(text_input_ids=torch.arange(9)[None]),
    ),
    Model(
        "SeedVR2",
        dict(
            norm_eps=1e-5,
            num_layers=32,
            mlp_type="swiglu",
            vid_dim=32,
            txt_in_dim=48,
            heads=1,
            mm_layers=2,
            expand_ratio=1,
            vid_out_norm=True,
        ),
        VIDEO,
        conds=dict(condition=(1, 17, 3, 8, 6)),
    ),
    Model(
        "ACEStep",
        dict(
            num_layers=6,
            inner_dim=64,
            attention_head_dim=32,
            num_attention_heads=2,
            text_embedding_dim=48,
            ssl_encoder_depths=[2, 2],
            max_position=256,
        ),
        (8, 16, 12),
        conds=dict(conditioning_lyrics=torch.arange(5)[None]),
    ),
    Model(
        "ACEStep15",
        dict(
            hidden_size=128,
            intermediate_size=128,
            num_heads=1,
            num_kv_heads=1,
            text_hidden_dim=48,
            num_dit_layers=6,
            num_lyric_layers=1,
            num_timbre_layers=1,
            num_tokenizer_layers=1,
            fsq_dim=128,
            encoder_hidden_size=128,
            encoder_intermediate_size=128,
            encoder_num_heads=1,
        ),
        (64, 20),
        conds=dict(conditioning_lyrics=(1, 5, 48)),
    ),
    Model(
        "AceMusicFlash",
        {},
        (128, 12),
        conds=dict(lyrics=(1, 5, 48), audio_codes=torch.arange(12)[None]),
        rewritten=(
            "comfy.ldm.ace.music_flash",
            {"Qwen35Config": MUSIC_FLASH_BLOCKS, 1024: 48, 2048: 256, 8192: 1024, 10000: 64, 32768: 64},
        ),
    ),
    Model(
        "MiniMaxMusic3",
        {},
        (128, 12),
        64,
        dict(conditioning_scale=torch.ones(1, 1, 1)),
        rewritten=("comfy.ldm.minimax_music.dit", {**PYTORCH_ATTENTION, 2048: 128, 2304: 384, 4096: 8, 8192: 256}),
    ),
    Model(
        "YuE2",
        dict(
            config=dict(
                hidden_size=128,
                intermediate_size=1024,
                num_hidden_layers=6,
                num_attention_heads=2,
                num_key_value_heads=1,
                max_position_embeddings=64,
            )
        ),
        (64, 12),
        6 * 256,  # the keys and values of all layers
        dict(yue2_chunks=[(0, 12, 0, TOKENS)]),
        prefix=CHECKPOINT_PREFIX,
        rewritten=("comfy.ldm.yue2.model", PYTORCH_ATTENTION),
    ),
    PixelShuffling(
        "SenseNovaU15",
        {},
        (3, 64, 64),
        conds=dict(
            prefix_keys=[noise(1, 1, TOKENS, 128, seed=i) for i in range(6)],
            prefix_values=[noise(1, 1, TOKENS, 128, seed=6 + i) for i in range(6)],
            prefix_time=torch.tensor([TOKENS]),
        ),
        is_detected=False,
        rewritten=("comfy.ldm.sensenova.model", {**SENSENOVA, 1024: 64, 256: 16}),
    ),
    Model("Omnigen2", dict(OMNIGEN, text_feat_dim=48), IMAGE16, conds=dict(attention_mask=ones(1, TOKENS))),
    Model(
        "Boogu",
        dict(OMNIGEN, num_layers=4, num_double_stream_layers=2, instruction_feat_dim=48),
        IMAGE16,
        conds=dict(attention_mask=ones(1, TOKENS)),
    ),
    Model("QwenImage", QWEN, FRAME),
    Model(
        "QwenImage21",
        dict(num_layers=6, num_attention_heads=2, context_in_dim=48),
        (64, 6, 4),
        conds=dict(reference_latents=[noise(1, 64, 4, 4)], image_slots=[2]),
    ),
    Model("MageFlow", {**QWEN, "joint_attention_dim": 2560}, (128, 6, 4), 2560),
    Model("JoyImage", dict(hidden_size=128, num_attention_heads=1, text_dim=48, num_layers=6), FRAME),
    Model("Ideogram4", IDEOGRAM, (128, 6, 4)),
    Model("Ideogram46", IDEOGRAM, (128, 6, 4), conds=dict(reference_latents=[noise(1, 128, 4, 4)])),
    Model(
        "MOSSImage",
        dict(dim=128, ffn_dim=1024, num_heads=1, num_layers=6, text_dim=48),
        (128, 6, 4),
        conds=dict(reference_latents=[noise(1, 128, 4, 4)]),
    ),
    Model(
        "Fibo2",
        dict(dim=256, n_heads=2, n_layers=6, injection_layers=[1, 4], cap_feat_dim=48, ffn_dim=1024),
        (128, 6, 4),
        3 * 48,
    ),
    Model(
        "Krea2",
        dict(
            features=128,
            heads=4,
            kvheads=2,
            layers=6,
            patch=2,
            channels=16,
            txtlayers=3,
            txtdim=64,
            txtheads=2,
            txtkvheads=2,
            multiplier=1,
        ),
        FRAME,
        192,
    ),
    Model("Kandinsky5", KANDINSKY, VIDEO, conds=pooled(32)),
    Model("Kandinsky5Image", KANDINSKY, IMAGE16, conds=pooled(32)),
    Model(
        "KandinskyImageSR",
        dict(time_dim=32, model_dim=128, ff_dim=1024, num_visual_blocks=6),
        IMAGE16,
    ),
    Model(
        "ErnieImage",
        dict(
            hidden_size=64,
            num_attention_heads=2,
            num_layers=6,
            ffn_hidden_size=2048,
            text_in_dim=48,
            rope_axes_dim=(8, 12, 12),
        ),
        (128, 6, 4),
    ),
    *(Model(cls, COGVIDEO, VIDEO) for cls in ("CogVideoX_T2V", "CogVideoX_I2V", "CogVideoX_Inpaint")),
    ImageModel(
        "DepthAnything3",
        dict(
            backbone_name="vits",
            head_type="dpt",
            head_dim_in=384,
            head_features=16,
            head_out_channels=[8, 16, 32, 32],
            out_layers=[5, 7, 9, 11],
        ),
        (3, 56, 56),
    ),
    *(
        ImageModel(
            cls,
            SAM,
            (3, 112, 112),
            conds=dict(
                text_embeddings=noise(1, TOKENS, 64), text_mask=ones(1, TOKENS), threshold=0.0, orig_size=(112, 112)
            ),
        )
        for cls in ("SAM3", "SAM31")
    ),
    # One stage of its backbone has half of all weights, so no memory limit forces a third agent.
    ImageModel(
        "RT_DETR_v4",
        dict(enc_h=64, dec_h=64, enc_ff=64, dec_ff=64),
        (3, 640, 640),
        conds=dict(orig_size=(640, 640)),
        stages=2,
    ),
]
# Their conditions describe one row, or two rows would exceed the pack's limit for a batch of both conditions.
ONE_ROW = ("Trellis2", "SeedVR2", "PiD", "HiDreamO1")


def classes() -> list[str]:
    return [f"diffusion/{cls.__name__}" for cls in comfy.supported_models.models]


def cases() -> list[Model]:
    """Returns the cases whose class this ComfyUI has."""
    present = [model for model in MODELS if hasattr(comfy.supported_models, model.cls)]
    return [model if model.cls in ONE_ROW else dataclasses.replace(model, rows=2) for model in present]
