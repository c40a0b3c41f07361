# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: how ComfyUI calls a FLUX diffusion model, and what it reads of it."""

from types import SimpleNamespace

import torch

from .patcher_extension import WrappersMP, wrapped


class Part(torch.nn.Module):
    """Modules by the names of their weights."""

    def __init__(self, shapes, dtype, device):
        super().__init__()
        inner = {}
        for name, shape in shapes.items():
            first, _, rest = name.partition(".")
            if rest:
                inner.setdefault(first, {})[rest] = shape
            else:
                empty = torch.empty(shape, dtype=dtype, device=device)
                self.register_parameter(first, torch.nn.Parameter(empty, requires_grad=False))
        for first, found in inner.items():
            self.add_module(first, Part(found, dtype, device))

    def __getitem__(self, i):
        return self._modules[str(i)]

    def forward(self, *args):
        raise AssertionError("a part of a remote MODEL was computed here")


class DiffusionModel(Part):
    def __init__(self, unet_config, shapes, device):
        super().__init__(shapes, unet_config["dtype"], device)
        side, self.dtype = unet_config["patch_size"], unet_config["dtype"]
        self.patch_size, self.hidden_size = side, unet_config["hidden_size"]
        self.in_channels = unet_config["in_channels"] * side * side
        self.params = SimpleNamespace(default_ref_method="offset")

    def forward(self, img, transformer_options):
        return wrapped(self.forward_orig, WrappersMP.DIFFUSION_MODEL, {"transformer_options": transformer_options})(img)

    def preprocess_text_embeds(self, text, unprocessed):
        raise AssertionError("a part of a remote MODEL was computed here")

    def forward_orig(self, img):
        raise AssertionError("a part of a remote MODEL was computed here")


class ModelSamplingFlux:
    shift = 1.15

    def timestep(self, sigma):
        return sigma

    def percent_to_sigma(self, percent):
        return 1 - percent


class BaseModel(torch.nn.Module):
    def __init__(self, config, shapes, device):
        super().__init__()
        assert str(device) == "meta", "the weights of a remote MODEL would be allocated"
        self.device = device
        self.diffusion_model = DiffusionModel(config.unet_config, shapes, device)
        self.model_config, self.latent_format = config, config.latent_format
        self.manual_cast_dtype = None
        self.model_sampling = ModelSamplingFlux()
        self.current_patcher = None
        self.memory_usage_factor = 3.0

    def get_dtype(self):
        return self.diffusion_model.dtype

    def memory_required(self, input_shape, cond_shapes=None):
        return 1 << 40

    def state_dict_for_saving(self, *args):
        return self.state_dict()

    def dtype(self):
        return self.manual_cast_dtype or self.diffusion_model.dtype

    def conditions(self, cond):
        """The model's keyword inputs of one condition."""
        d = self.dtype()
        out = {"context": cond["cross_attn"], "y": cond["pooled_output"]}
        if cond.get("guidance", 3.5) is not None:
            out["guidance"] = torch.tensor([cond.get("guidance", 3.5)])
        out = {k: v.to(d) for k, v in out.items()}
        if "reference_latents" in cond:
            out["ref_latents"] = [self.latent_format.process_in(v).to(d) for v in cond["reference_latents"]]
            if "reference_latents_method" in cond:
                out["ref_latents_method"] = cond["reference_latents_method"]
        out.update(cond.get("extra", {}))
        return out

    def extra_conds(self, **cond):
        return self.conditions(cond)

    def concat_cond(self, **cond):
        return None

    def apply_model(self, *args, **kwargs):
        return self._apply_model(*args, **kwargs)

    def _apply_model(self, x, sigma, transformer_options, control=None, **conditions):
        t = self.model_sampling.timestep(sigma).float()
        out = self.diffusion_model(
            x.to(self.dtype()),
            t,
            context=conditions.pop("context", None),
            control=control,
            transformer_options={**transformer_options, "prefetch_dynamic_vbars": self.current_patcher.is_dynamic()},
            **conditions,
        )
        return x - out.float() * sigma.reshape(-1, *[1] * (x.dim() - 1))


class Flux(BaseModel):
    pass


class QwenImage21Model(DiffusionModel):
    """The methods of Qwen-Image 2.1's diffusion model that manage its local K/V cache."""

    def reset_prefix_cache(self, enabled):
        raise AssertionError("the local cache of a remote MODEL was reset")

    def can_cache_prefix(self, options):
        return True


class QwenImage21(Flux):
    """Makes the calls of Qwen-Image 2.1's BaseModel, on FLUX's blocks."""

    _patcher = None

    @property
    def current_patcher(self):
        return self._patcher

    @current_patcher.setter
    def current_patcher(self, patcher):
        self._patcher = self.diffusion_model.current_patcher = patcher
        if patcher is not None or type(self.diffusion_model) is not QwenImage21Model:  # not while it is built
            self.diffusion_model.reset_prefix_cache(patcher is not None and not patcher.hook_patches)

    def get_writable_model(self, conds, noise_shape, model_options, device):
        assert not self.diffusion_model.can_cache_prefix(model_options["transformer_options"]), "a local cache"

    def get_dynamic_vram__units(self):
        return list(self.diffusion_model.double_blocks.children()), []


class Flux3Model(DiffusionModel):
    flow_map = False

    def preprocess_conds(self, context, ref_latents):
        raise AssertionError("a part of a remote MODEL was computed here")


class Flux3(Flux):
    """Has the diffusion model prepare text and references once per sampling."""

    def conditions(self, cond):
        out = super().conditions(cond)
        if self.diffusion_model.flow_map:
            return out
        references = out.pop("ref_latents", None)
        out["txt_states"], states = self.diffusion_model.preprocess_conds(out.pop("context"), references)
        if states is not None:
            out.update(ref_states=states, ref_shapes=[tuple(r.shape[-2:]) for r in references])
        return out
