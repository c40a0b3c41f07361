# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: Euler with CFG, calling wrappers and the model in ComfyUI's order."""

import copy
import uuid

import script
import torch

from . import local_flux
from .patcher_extension import WrappersMP, wrapped

SAMPLER_NAMES = ["euler", "euler_ancestral", "heun"]


class Held:
    """A processed condition: what can be put into one batch says so itself."""

    def __init__(self, value):
        self.cond = value

    def can_concat(self, other):
        return torch.is_tensor(self.cond) and self.cond.shape == other.cond.shape


def sample_euler(model, x, sigmas, extra_args=None, callback=None, disable=None, is_corrected=False):
    for i, (sigma, following) in enumerate(zip(sigmas, sigmas[1:])):
        denoised = model(x, sigma.repeat(x.shape[0]), **(extra_args or {}))
        callback({"i": i, "denoised": denoised})
        slope = (x - denoised) / sigma
        if is_corrected and following > 0:
            end = x + slope * (following - sigma)
            slope = (slope + (end - model(end, following.repeat(x.shape[0]), **(extra_args or {}))) / following) / 2
        x = x + slope * (following - sigma)
    return x


def sample_heun(*args, **kwargs):
    return sample_euler(*args, **kwargs, is_corrected=True)


def sample_euler_ancestral(model, x, *args, **kwargs):
    """Adds noise only once. As in ComfyUI, it is drawn on the device."""
    generator = torch.Generator(device=x.device).manual_seed(1)
    return sample_euler(model, x + torch.randn(x.shape, device=x.device, generator=generator), *args, **kwargs)


class KSampler:
    SAMPLERS = ["euler", "heun", "euler_ancestral"]
    SCHEDULERS = ["simple"]


class KSAMPLER:
    def __init__(self, sampler_function, extra_options=None):
        self.sampler_function = sampler_function
        self.extra_options = extra_options or {}

    def sample(self, guider, sigmas, extra_args, callback, noise, latent, denoise_mask, disable_pbar):
        x = noise * sigmas[0] + (0 if latent is None else latent * (1 - sigmas[0]))
        extra_args = {**extra_args, "denoise_mask": denoise_mask}

        def report(step):
            if callback is not None:
                callback(step["i"], step["denoised"])

        return self.sampler_function(Masked(guider), x, sigmas, extra_args=extra_args, callback=report, disable=True, **self.extra_options)


def sampler_object(name):
    return KSAMPLER(globals()[f"sample_{name}"])


class Masked:
    """The model that a sampler function calls. Outside the mask, the latent is zero."""

    def __init__(self, guider):
        self.inner_model = guider

    def __call__(self, x, sigma, denoise_mask, model_options):
        guider, mask = self.inner_model, 1 if denoise_mask is None else denoise_mask
        denoised = guider.denoised(guider.inner_model, x * mask, sigma, model_options)
        for function in model_options.get("sampler_post_cfg_function", ()):
            denoised = function({"denoised": denoised, "sigma": sigma, "model_options": model_options})
        return denoised * mask


def _convert(text, options):
    return {**options, **({} if text is None else {"cross_attn": text}), "uuid": uuid.uuid4()}


class Guider:
    def __init__(self, patcher, positive, negative, cfg):
        self.model_patcher, self.cfg = patcher, cfg
        self.model_options = patcher.model_options
        self.given = {"positive": positive, "negative": negative}

    def sample(self, noise, sigmas, latent=None, seed=None, callback=None, sampler=None, mask=None):
        self.original_conds = {k: [_convert(*v) for v in c] for k, c in self.given.items()}
        self.conds = {k: [dict(v) for v in c] for k, c in self.original_conds.items()}
        self.model_options = copy.deepcopy(self.model_options)
        self.model_options["transformer_options"]["wrappers"] = {
            k: {k1: w[:] for k1, w in v.items()} for k, v in self.model_patcher.wrappers.items()
        }
        for c in self.conds.values():
            for cond in c:
                if "hooks" in cond:
                    self.model_patcher.register_all_hook_patches(cond["hooks"], {}, self.model_options, None)
        with torch.inference_mode():
            return wrapped(self.outer_sample, WrappersMP.OUTER_SAMPLE, self.model_options, self)(
                noise, latent, sampler or sampler_object("euler"), sigmas, mask, callback, False, seed
            )

    def outer_sample(self, noise, latent, sampler, sigmas, denoise_mask, callback, disable_pbar, seed):
        self.model_patcher.load()
        self.model_patcher.pre_run()
        try:
            with self.model_patcher.writable_models(self.conds, noise.shape, self.model_options):
                return self.inner_sample(noise, latent, sampler, sigmas, denoise_mask, callback)
        finally:
            self.model_patcher.cleanup()

    def inner_sample(self, noise, latent, sampler, sigmas, denoise_mask, callback):
        model = self.inner_model = self.model_patcher.model
        for c in self.conds.values():
            for cond in c:
                cond["model_conds"] = {k: Held(v) for k, v in model.extra_conds(**cond).items()}
        options = {
            **self.model_options,
            "transformer_options": {**self.model_options["transformer_options"], "sample_sigmas": sigmas},
        }
        latent = None if latent is None else model.latent_format.process_in(latent)
        if not hasattr(sampler, "sample"):  # a test may give only the function and its options
            sampler = KSAMPLER(sampler.sampler_function, sampler.extra_options)
        x = sampler.sample(self, sigmas, {"model_options": options}, callback, noise, latent, denoise_mask, True)
        return model.latent_format.process_out(x)

    def denoised(self, model, x, sigma, options):
        conds = [self.conds["positive"], self.conds["negative"] if self.cfg != 1 else None]
        arguments, handler = (model, conds, x, sigma, options), options.get("context_handler")
        cond, uncond = handler.execute(_calc_cond_batch_outer, *arguments) if handler else _calc_cond_batch_outer(*arguments)
        return cond if self.cfg == 1 else uncond + (cond - uncond) * self.cfg


def calc_cond_batch(model, conds, x_in, timestep, model_options):
    return _calc_cond_batch_outer(model, conds, x_in, timestep, model_options)


def _calc_cond_batch_outer(model, conds, x, sigma, options):
    return wrapped(_calc_cond_batch, WrappersMP.CALC_COND_BATCH, options)(model, conds, x, sigma, options)


def _calc_cond_batch(model, conds, x_in, timestep, model_options):
    """The prediction of each list of conditions; those of equal shapes are one batch, the
    negative first.
    """
    x, sigma, options = x_in, timestep, model_options
    out = [torch.zeros_like(x) for _ in conds]
    todo = [(c, i) for i, listed in enumerate(conds) for c in listed or []]
    for hooks in filter(None, (c.get("hooks") for c, _ in todo)):
        model.current_patcher.prepare_hook_patches_current_keyframe(sigma, hooks, options)
    model.current_patcher.prepare_state(sigma, options)
    while todo:
        first, hooks = todo[0][0]["model_conds"], todo[0][0].get("hooks")
        model.current_patcher.apply_hooks(hooks=hooks)
        batch = [t for t in todo if fits(t[0]["model_conds"], first) and t[0].get("hooks") is hooks][::-1]
        todo = [t for t in todo if not any(t is b for b in batch)]
        n = len(batch)
        keyword = {k: join([t[0]["model_conds"][k].cond for t in batch], x.shape[0]) for k in first}
        to = {
            **options["transformer_options"],
            "cond_or_uncond": [i for _, i in batch],
            "uuids": [c["uuid"] for c, _ in batch],
            "sigmas": sigma,
        }
        control = batch[0][0].get("control")
        control = control and control.get_control(torch.cat([x] * n), sigma)
        apply = lambda x, t, c: model.apply_model(x, t, control=control, **c)  # noqa: E731
        args = (torch.cat([x] * n), torch.cat([sigma] * n), {**keyword, "transformer_options": to})
        wrapper = options.get("model_function_wrapper")
        result = wrapper(apply, args) if wrapper else apply(*args)
        for part, (_, i) in zip(result.chunk(n), batch):
            out[i] = part
    return out


def fits(a, b):
    return a.keys() == b.keys() and all(
        a[k].can_concat(b[k]) if torch.is_tensor(a[k].cond) else a[k].cond is b[k].cond for k in a
    )


def join(values, rows):
    if torch.is_tensor(values[0]):
        return torch.cat([v.repeat(rows, *[1] * (v.dim() - 1)) for v in values])
    return values[0]


class CFGGuider:
    """Guider with ComfyUI's signatures. It passes one of the test's gates after each step."""

    def __init__(self, model_patcher):
        self.model_patcher, self.original_conds, self.cfg = model_patcher, {}, 1.0

    def inner_set_conds(self, conds):
        self.original_conds.update(conds)

    def sample(self, noise, latent_image, sampler, sigmas, denoise_mask=None, callback=None, disable_pbar=False, seed=None):
        is_local = isinstance(self.model_patcher, local_flux.Patcher)

        def report(step, denoised):
            script.record("step", seed=seed, is_local=is_local)
            script.advance_clock(script.STEP_SECONDS * is_local)
            callback(step, denoised, denoised, len(sigmas) - 1)
            guider.cfg = self.cfg  # ComfyUI has one object for both.
            script.pass_gate(seed, step + 1)

        guider = Guider(self.model_patcher, self.original_conds["positive"], self.original_conds["negative"], self.cfg)
        latent = guider.sample(noise, sigmas, latent_image, seed, callback and report, sampler, denoise_mask)
        is_rounded = is_local and torch.backends.cuda.matmul.allow_fp16_accumulation  # A CPU ignores that setting.
        return latent.half().to(latent.dtype) if is_rounded else latent
