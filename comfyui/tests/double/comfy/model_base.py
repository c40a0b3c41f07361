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
        side = unet_config["patch_size"]
        self.patch_size, self.hidden_size = side, unet_config["hidden_size"]
        self.in_channels = unet_config["in_channels"] * side * side
        self.params = SimpleNamespace(default_ref_method="offset")

    def forward(self, img, transformer_options):
        return wrapped(self.forward_orig, WrappersMP.DIFFUSION_MODEL, {"transformer_options": transformer_options})(img)

    def forward_orig(self, img):
        raise AssertionError("a part of a remote MODEL was computed here")


class ModelSamplingFlux:
    shift = 1.15

    def timestep(self, sigma):
        return sigma


class Flux(torch.nn.Module):
    def __init__(self, config, shapes, device):
        super().__init__()
        assert str(device) == "meta", "the weights of a remote MODEL would be allocated"
        self.device = device
        self.diffusion_model = DiffusionModel(config.unet_config, shapes, device)
        self.model_config, self.latent_format = config, config.latent_format
        self.manual_cast_dtype = None
        self.model_sampling = ModelSamplingFlux()
        self.current_patcher = None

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

    def apply_model(self, x, sigma, transformer_options, control=None, **conditions):
        t = self.model_sampling.timestep(sigma).float()
        out = self.diffusion_model(
            x.to(self.dtype()),
            t,
            context=conditions.pop("context"),
            control=control,
            transformer_options=transformer_options,
            **conditions,
        )
        return x - out.float() * sigma.reshape(-1, *[1] * (x.dim() - 1))
