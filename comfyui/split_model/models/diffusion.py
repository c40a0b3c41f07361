# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the MODEL for a diffusion model of the cluster, whether or not its family has a hand-written graph."""

from __future__ import annotations

import concurrent.futures
import logging
from typing import Any

import comfy.model_detection
import comfy.model_management
import torch

from ...cluster.client import Call
from ...cluster.cluster import MODEL_FOLDERS, Cluster, Target
from ...cluster.endpoint import causal_loading, coded_state, exclusion, precision
from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError, Unreachable
from .. import inside, patcher
from ..handwritten import lookalikes
from ..handwritten.causal import CausalModel
from ..recording import headers, loading
from ..recording.deployment import Deployment
from ..recording.storage import PATCH_OBSTACLE, Storage
from ..remote import RemoteModel

log = logging.getLogger("distorch")

PART = "diffusion"
DTYPES = {"default": None, "bf16": torch.bfloat16, "f32": torch.float32, "f16": torch.float16}

Spec = dict[str, Any]


def find_unknown(cluster: Cluster, name: str) -> loading.File | None:
    """Returns the diffusion model or checkpoint with a name or id.

    Returns None unless the cluster lists exactly one.
    """
    for folder in MODEL_FOLDERS:
        try:
            return loading.path(cluster, folder, name)
        except ClusterError as e:
            if e.code not in ("not_found", "bad_request"):
                raise
    return None


def find_known(cluster: Cluster, file: loading.File) -> Spec | None:
    """Returns a file's entry in the cluster's list of models, or None if the file has no hand-written graph."""
    if not file.header.get("architecture"):
        return None
    _, entry = cluster.find(file.id)
    return None if entry is None or entry.get("problem") else entry


def load_file(
    cluster: Cluster, file: loading.File, options: Spec, storage: Storage | None = None
) -> patcher.RemotePatcher:
    """Returns the MODEL of a file of the cluster. options are fields of a deployment's spec."""
    if storage is not None and storage.changes_model(file):
        return load_unknown(cluster, file, options, storage)
    if entry := find_known(cluster, file):
        return load_known(cluster, entry, options)
    return load_unknown(cluster, file, options)


def load_unknown(
    cluster: Cluster, file: loading.File, options: Spec, storage: Storage | None = None
) -> patcher.RemotePatcher:
    """Returns a MODEL that is always recorded: its file has no hand-written graph, or storage rounds its weights."""
    if obstacle := coded_state.describe_obstacle(options):
        raise ClusterError(f"{file.header['name']} has no hand-written graph, so {obstacle}", "unsupported")
    if is_marked := options.get(causal_loading.FIELD):
        file.header["metadata"] = causal_loading.mark(file.header.get("metadata"))
    model = _run_loader(cluster, file, DTYPES[options.get("dtype", "default")], options, storage)
    if is_marked and not hasattr(model.diffusion_model, "init_kv_caches"):
        raise causal_loading.refusal(file.header["name"])
    built = patcher.build(model, None, _deployment(cluster, file, options))
    if storage is not None and storage.is_fp8:
        built.forbid_patches(PATCH_OBSTACLE)
    return built


def load_known(cluster: Cluster, entry: Spec, options: Spec, workload: Spec | None = None) -> patcher.RemotePatcher:
    """Returns the MODEL for an entry of the cluster's list of models. With a workload, it is deployed at once."""
    info = cluster.model(entry["id"])
    if workload and causal_loading.is_causal(info, options):
        log.info(
            "distorch: %s is causal and placed for its sampler's chunks, so the workload does not apply", info["name"]
        )
        workload = None
    first, pair = cluster.pair(info, entry, options)
    target = Target(cluster, _name_deployment(cluster, first, options), first, options, workload, pair)
    if workload:
        _wait_for(target, workload)
    return _build_known(target, info, options)


def load_deployment(cluster: Cluster, name: str, spec: Spec, info: Spec) -> patcher.RemotePatcher:
    """Returns the MODEL of an operator's deployment. A recorded sampling deploys the same file for this client."""
    options = {
        key: spec[key] for key in ("dtype", coded_state.FIELD, causal_loading.FIELD, *precision.FIELDS) if spec.get(key)
    }
    obstacle = f"choose the model's file, because a recorded graph would lack the LoRAs of deployment {name}"
    return _build_known(Target(cluster, name), info, options, obstacle if spec.get("loras") else "")


def _build_known(target: Target, info: Spec, options: Spec, obstacle: str = "") -> patcher.RemotePatcher:
    """Builds a MODEL with both forms. If it cannot be recorded, the hand-written form still works."""
    cluster, deployment = target.cluster, None
    loaded: Any = None  # By ComfyUI's own loader. It reveals unknown weights even if it cannot be recorded.
    dtype = DTYPES.get(options.get("dtype", "")) or DTYPES.get(info.get("dtype", "")) or torch.bfloat16
    is_causal = causal_loading.is_causal(info, options)
    file = loading.File(info["name"])

    def run_loader() -> tuple[Any, Deployment | None]:
        file.header = headers.get(cluster, "/header", id=info["id"])
        if is_causal:
            file.header["metadata"] = causal_loading.mark(file.header.get("metadata"))
        return _run_loader(cluster, file, dtype), None if obstacle else _deployment(cluster, file, options)

    try:  # ComfyUI caches the MODEL, so an obstacle would outlast the outage that caused it
        loaded, deployment = endpoint_state.waiter.retry(run_loader, cluster.client, needs_pc=lambda _: False)
    except Unreachable:
        raise
    except ClusterError as e:
        obstacle = obstacle or str(e)
        log.debug("distorch: %s runs only without patches: %s", info.get("name"), e)
    given = {t["name"]: torch.empty(t["shape"], dtype=dtype, device="meta") for t in info.get("tensors") or []}
    model: Any = _build_without_weights(info, given, dtype, is_causal) if obstacle else loaded
    if is_causal and not hasattr(model.diffusion_model, "init_kv_caches"):
        raise causal_loading.refusal(info["name"])
    latent = _adapt_latent_format(model.latent_format, info.get("latent") or {}, given)
    own = model.model_config.process_unet_state_dict(dict(given))
    names = {id(t): name for name, t in given.items()}
    remote = (CausalModel if is_causal else RemoteModel)(target, info, dtype, model.diffusion_model)
    remote.describe(
        model,
        {key: names[id(t)] for key, t in own.items() if id(t) in names},
        {key: tuple(t.shape) for key, t in own.items()},
        (getattr(latent, "spacial_downscale_ratio", 8), getattr(latent, "temporal_downscale_ratio", 4)),
    )
    if loaded is not None:
        stored = [t["name"] for t in file.header.get("tensors") or []]
        mark = causal_loading.mark(None) if is_causal else None
        remote.differences += lookalikes.find_other_class(loaded.model_config, given, mark)
        remote.differences += lookalikes.find_unread_weights(loaded.diffusion_model, own, stored)
    obstacle = obstacle or coded_state.describe_obstacle(options, "" if target.owned else target.name)
    return patcher.build(model, remote, deployment, obstacle)


def _run_loader(
    cluster: Cluster,
    file: loading.File,
    dtype: torch.dtype | None,
    wanted: Spec | None = None,
    storage: Storage | None = None,
) -> Any:
    """Returns the BaseModel that ComfyUI's own loader builds from a file's header."""
    import comfy.sd

    # Only the checkpoint loader sees the tensors beside the model, such as the mark of a v-prediction model.
    is_checkpoint = any(t["name"].startswith(headers.CHECKPOINT_PREFIX) for t in file.header["tensors"])
    try:
        with loading.loading(cluster, dtype, wanted=wanted, storage=storage):
            if is_checkpoint:
                return comfy.sd.load_checkpoint_guess_config(file, output_vae=False, output_clip=False)[0].model
            return comfy.sd.load_diffusion_model(file).model
    except ClusterError:
        raise
    except Exception as e:
        log.debug("distorch: ComfyUI's loader failed", exc_info=True)
        cause = " ".join(f"{type(e).__name__}: {e}".split())[:300]
        raise ClusterError(
            f"this ComfyUI cannot load {file.header['name']} as a diffusion model ({cause}); "
            "choose another file, or update ComfyUI",
            "unsupported",
        ) from None


def _build_without_weights(
    info: Spec, given: dict[str, torch.Tensor], dtype: torch.dtype, is_causal: bool = False
) -> Any:
    """Returns a BaseModel on the device meta, from the names and shapes in the cluster's description of a model."""
    marked = {"metadata": causal_loading.mark(None)} if is_causal else {}
    try:
        config = comfy.model_detection.model_config_from_unet(dict(given), "", **marked)
    except Exception as e:
        raise ClusterError(
            f"this ComfyUI cannot read the dimensions of {info.get('name')} ({type(e).__name__}: {e}); update ComfyUI",
            "unsupported",
        ) from None
    if config is None:
        raise ClusterError(
            f"this ComfyUI does not know the architecture of {info.get('name')} ({info.get('architecture')}); "
            "update ComfyUI",
            "unsupported",
        )
    if "causal_ar" in config.unet_config:  # ComfyUI's causal class would have removed it
        raise causal_loading.refusal(info["name"])
    config.unet_config.update(info.get("unet_config") or {})  # older detections take widths for granted
    config.set_inference_dtype(dtype, None)
    model = config.get_model(dict(given), "", device=torch.device("meta"))
    inside.guard(model.diffusion_model)
    return model


def _adapt_latent_format(own: Any, latent: Spec, tensors: dict[str, torch.Tensor]) -> Any:
    """Changes ComfyUI's latent format of the architecture where the model's differs, and returns it."""
    channels = latent.get("channels")
    if channels and channels != own.latent_channels:
        own.latent_channels = channels
        own.latent_rgb_factors = None  # ComfyUI's are for other channels, so there are no previews
        own.latent_rgb_factors_bias = None
    elif "txt_in.weight" in tensors and tensors["txt_in.weight"].shape[1] == 64 and channels == 16:
        # In the demo checkpoint, channels 0 to 11 are 2x2 pixels of three colours.
        own.latent_rgb_factors = [[0.25 if c // 4 == colour else 0.0 for colour in range(3)] for c in range(16)]
        own.latent_rgb_factors_bias = None
    return own


def _name_deployment(cluster: Cluster, model: Spec, options: Spec) -> str:
    client = str((cluster.client().get("/v1").get("client") or {}).get("name", "comfyui"))
    return exclusion.extend_name(cluster.own_name(client, model), options)


def _deployment(cluster: Cluster, file: loading.File, options: Spec) -> Deployment:
    model = {"id": file.id, "name": file.header["name"]}
    options = {key: value for key, value in options.items() if key != causal_loading.FIELD}  # the graph shows it
    return Deployment(Target(cluster, _name_deployment(cluster, model, options), model, options), PART)


def _wait_for(target: Target, workload: Spec) -> None:
    """Deploys for a workload. An interrupt ends the wait."""
    call = Call()
    wanted = precision.with_choices(target.wanted, {})
    done = target.cluster.client().threads.submit(target.ready, workload, call, "", wanted)
    try:
        while not concurrent.futures.wait([done], 0.05).done:
            comfy.model_management.throw_exception_if_processing_interrupted()
    except BaseException:
        call.cancel()
        raise
    done.result()
