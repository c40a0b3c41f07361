# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loader nodes for checkpoints, text encoders, VAEs and the other parts of a workflow."""

from __future__ import annotations

import os
from typing import Any

import comfy.model_management
import comfy.sd
import comfy.utils
import folder_paths
import nodes as comfy_nodes

from ..cluster import same
from ..cluster.cluster import NOTHING, Target, deployment_name, memory_size
from ..cluster.endpoint import coded_state, exclusion, namesakes, precision
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import conversion
from ..errors import ClusterError, NeedsLocalModel, shown
from ..prompts import graph, moves, plan
from ..split_model.models import diffusion, mmproj, parts
from ..split_model.models import state as models_state
from ..split_model.recording import encoder_dtypes, headers, loading, storage
from ..split_model.recording.deployment import Deployment
from . import CATEGORY, nodes

NO_FILE = "(none)"
NO_FILES = "(no files)"
FLOAT32_PARTS = ("text_encoder", "clip_vision")  # ComfyUI computes them in float32, whatever their weights are
PICKLE_EXTENSIONS = (".ckpt", ".pt", ".pt2", ".pth", ".bin", ".pkl")
SPARE_RAM_BYTES = 1 << 30  # that must remain available beside an uploaded ControlNet
CLIP_NAMES = ("clip_name1", "clip_name2", "clip_name3", "clip_name4")


class Loader:
    """Runs one of ComfyUI's loader nodes on a file of the cluster, and connects the result to a deployment."""

    CATEGORY, FUNCTION = CATEGORY, "load"
    STOCK = ""  # ComfyUI's node class
    FOLDER = ""
    INPUT = ""  # names the file, as in ComfyUI's node
    PART = ""
    HAS_DTYPE = True  # false where ComfyUI's node takes the dtype from the file
    connect: Any = None

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        # The coordinator's ComfyUI API sets compare_files when this node replaces a loader of local files.
        return {
            "required": {cls.INPUT: cls.menu()},
            "optional": {k: v for k, v in nodes.placement_inputs().items() if cls.HAS_DTYPE or k != "dtype"},
            "hidden": {"compare_files": ("BOOLEAN", {}), **exclusion.INPUTS, **storage.INPUTS},
        }

    @classmethod
    def VALIDATE_INPUTS(
        cls,
        ckpt_name: str = "",
        clip_name: str = "",
        clip_name1: str = "",
        clip_name2: str = "",
        clip_name3: str = "",
        clip_name4: str = "",
        control_net_name: str = "",
        model_name: str = "",
        name: str = "",
        text_encoder: str = "",
        vae_name: str = "",
    ) -> bool:
        return True  # ComfyUI skips its check of the named inputs, whose menus may be out of date; load checks them

    @classmethod
    def IS_CHANGED(cls, **inputs: Any) -> str | float:
        """Returns a text that changes when a file is replaced."""
        try:
            return cls.read_revision(inputs)
        except ClusterError:
            return float("nan")  # load runs, and reports the reason

    @classmethod
    def read_revision(cls, inputs: dict[str, Any]) -> str:
        references = (
            namesakes.check_name(endpoint_state.cluster, name, cls.identify_replaced(name, inputs), cls.FOLDER)
            for name in cls.file_names(inputs)
        )
        return " ".join(map(cls.revision, references))

    @classmethod
    def identify_replaced(cls, name: str, inputs: dict[str, Any]) -> str:
        """Returns the id that the cluster's file must have. It is empty if the name alone selects the file."""
        if not inputs.get("compare_files") or cls.needs_name(name):
            return ""
        return same.identify_local(f"{cls.FOLDER}/{name}")

    @classmethod
    def needs_name(cls, name: str) -> bool:
        """Whether a file cannot be loaded by its id."""
        return False

    @classmethod
    def revision(cls, name: str) -> str:
        return endpoint_state.revisions.resolve(
            endpoint_state.cluster, cls.FOLDER, name, lambda: loading.path(endpoint_state.cluster, cls.FOLDER, name).id
        )

    @classmethod
    def file_names(cls, inputs: dict[str, Any]) -> list[str]:
        return [inputs.get(cls.INPUT) or ""]

    @classmethod
    def menu(cls, *more: str) -> tuple[list[str], dict[str, Any]]:
        known = endpoint_state.cluster.listing()
        names = list(dict.fromkeys([*more, *known.file_names(cls.FOLDER)]))
        tooltip = known.problem or f"A file in a {cls.FOLDER} folder of one of the cluster's machines."
        return names or [NOTHING if known.problem else NO_FILES], {"tooltip": tooltip}

    @shown
    @nodes.waits_for_cluster
    def load(self, **inputs: Any) -> tuple[Any, ...]:
        files = self.find_files(inputs)
        dtype = nodes.DTYPES[inputs.get("dtype", "default")]
        stored = storage.read(inputs, files)
        with loading.loading(endpoint_state.cluster, dtype, wanted=placement(inputs), storage=stored):
            loaded = self.build(files, inputs)
        self.attach(loaded, files, placement(inputs), dtype)
        if self.PART == LoadCLIP.PART:
            forbid_patches_in_fp8(loaded, stored)
        return (loaded,)

    def attach(self, loaded: Any, files: list[loading.File], wanted: dict[str, Any], dtype: Any = None) -> None:
        """Connects a loaded part to a new deployment. wanted has fields of its spec, and dtype is the user's choice."""
        self.connect(loaded, create_deployment(self.PART, files[0].header, wanted))

    def find_files(self, inputs: dict[str, Any]) -> list[loading.File]:
        files = []
        for name in self.file_names(inputs):
            if name in ("", NOTHING, NO_FILES):
                endpoint_state.cluster.client()  # reports a missing connection first
                raise ClusterError(
                    f"no file is chosen: put one into a {self.FOLDER} folder of a machine of the cluster, press R to "
                    "refresh the menus, and choose it",
                    "bad_request",
                )
            reference = namesakes.check_name(
                endpoint_state.cluster, name, self.identify_replaced(name, inputs), self.FOLDER
            )
            files.append(loading.path(endpoint_state.cluster, self.FOLDER, name, reference))
            if inputs.get("compare_files"):
                same.check(f"{self.FOLDER}/{name}", files[-1].header)
        return files

    def build(self, files: list[loading.File], inputs: dict[str, Any]) -> Any:
        stock = comfy_nodes.NODE_CLASS_MAPPINGS.get(self.STOCK)
        if stock is None:
            raise ClusterError(f"this ComfyUI has no node {self.STOCK}: update ComfyUI", "unsupported")
        return getattr(stock(), stock.FUNCTION)(**{self.INPUT: files[0]})[0]


def placement(inputs: dict[str, Any]) -> dict[str, Any]:
    """Returns the part of a deployment's spec that a node's optional inputs choose."""
    manual = nodes.wanted("default", inputs.get("virtual_vram_gb", 0), inputs.get("allocation", ""))
    return {**manual, **exclusion.spec_of(inputs.get("excludes", ""))}


def forbid_patches_in_fp8(clip: Any, stored: storage.Storage | None) -> None:
    if stored is not None and stored.is_fp8:
        clip.patcher.forbid_patches(storage.PATCH_OBSTACLE)


def create_deployment(part: str, file: dict[str, Any], wanted: dict[str, Any], prefix: str = "") -> Deployment:
    """Returns the backend of one part. The cluster places it at its first use, when the graph is known."""
    client = (endpoint_state.cluster.client().get("/v1").get("client") or {}).get("name", "comfyui")
    name = deployment_name(client, f"{prefix}{part}-{os.path.splitext(os.path.basename(file['name']))[0]}")
    if part in FLOAT32_PARTS:
        wanted = {**wanted, "dtype": "f32"}
    return Deployment(
        Target(
            endpoint_state.cluster,
            exclusion.extend_name(name, wanted),
            {"id": file["id"], "name": file["name"]},
            wanted,
        ),
        part,
    )


class LoadCLIP(Loader):
    DESCRIPTION = "Loads a text encoder of one to four files on a distorch cluster."
    RETURN_TYPES = ("CLIP",)
    FOLDER, INPUT, PART = "text_encoders", CLIP_NAMES[0], "text_encoder"
    connect = staticmethod(parts.connect_clip)

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        """All are optional and clip_name stands for clip_name1, so the inputs of all four stock loaders fit."""
        common = super().INPUT_TYPES()
        stock = (comfy_nodes.CLIPLoader, comfy_nodes.DualCLIPLoader)
        types = list(dict.fromkeys(t for loader in stock for t in loader.INPUT_TYPES()["required"]["type"][0]))
        return {
            "required": {},
            "optional": {
                **common["required"],
                **{name: cls.menu(NO_FILE) for name in CLIP_NAMES[1:]},
                "type": (types, {"tooltip": "The model that the text is for. It is ignored with three or four files."}),
                **common["optional"],
            },
            "hidden": {**common["hidden"], "clip_name": ("STRING", {})},
        }

    @classmethod
    def file_names(cls, inputs: dict[str, Any]) -> list[str]:
        others = [inputs[key] for key in CLIP_NAMES[1:] if inputs.get(key) not in (None, "", NO_FILE)]
        return [inputs.get("clip_name") or inputs.get(CLIP_NAMES[0]) or "", *others]

    @classmethod
    def needs_name(cls, name: str) -> bool:
        return name.lower().endswith(".gguf")  # its mmproj file is found by name

    @classmethod
    def revision(cls, name: str) -> str:
        own = super().revision(name)
        tower = models_state.towers.find_name(endpoint_state.cluster, name, own)
        return f"{own} {super().revision(tower)}" if tower else own

    def build(self, files: list[loading.File], inputs: dict[str, Any]) -> Any:
        for file in files:
            mmproj.attach(endpoint_state.cluster, file)
            if inputs.get("compare_files"):
                mmproj.compare_with_local(file)
        clip_type = getattr(comfy.sd.CLIPType, inputs.get("type", "").upper(), comfy.sd.CLIPType.STABLE_DIFFUSION)
        return comfy.sd.load_clip(files, folder_paths.get_folder_paths("embeddings"), clip_type)

    def attach(self, loaded: Any, files: list[loading.File], wanted: dict[str, Any], dtype: Any = None) -> None:
        towers = [file.vision_tower for file in files if file.vision_tower]
        encoder_dtypes.declare(loaded.cond_stage_model, [*files, *towers], dtype)
        for file in files:
            mmproj.refuse_images_without_tower(loaded.cond_stage_model, file)
        if encoder_dtypes.has_fp8(files):
            # This kernel scales in the same pass, with bit-identical values.
            wanted = {**wanted, "kernels": "dequantise=fastest"}
        super().attach(loaded, files, wanted)


class LoadVAE(Loader):
    DESCRIPTION = "Loads a VAE on one device of a distorch cluster."
    RETURN_TYPES = ("VAE",)
    STOCK, FOLDER, INPUT, PART = "VAELoader", "vae", "vae_name", "vae"
    connect = staticmethod(parts.connect_vae)

    def find_files(self, inputs: dict[str, Any]) -> list[loading.File]:
        name, stock = inputs.get(self.INPUT) or "", comfy_nodes.VAELoader
        try:
            return super().find_files(inputs)
        except ClusterError as e:
            special = ("pixel_space", *getattr(stock, "image_taes", ()), *getattr(stock, "video_taes", ()))
            if e.code == "not_found" and os.path.splitext(name)[0] in special:
                raise NeedsLocalModel(
                    f"{name} is not a file of a vae folder: load it with ComfyUI's Load VAE"
                ) from None
            raise


class LoadCLIPVision(Loader):
    DESCRIPTION = "Loads an image encoder on a distorch cluster."
    RETURN_TYPES = ("CLIP_VISION",)
    STOCK, FOLDER, INPUT, PART = "CLIPVisionLoader", "clip_vision", "clip_name", "clip_vision"
    connect = staticmethod(parts.connect_clip_vision)


class UploadingLoader(Loader):
    """Also offers the files that only this ComfyUI has."""

    @staticmethod
    def can_upload(name: str) -> bool:
        return True

    @classmethod
    def menu(cls, *more: str) -> tuple[list[str], dict[str, Any]]:
        names = filter(cls.can_upload, folder_paths.get_filename_list(cls.FOLDER))
        return super().menu(*more, *(name.replace("\\", "/") for name in names))

    @classmethod
    def needs_name(cls, name: str) -> bool:
        return cls.can_upload(name)

    @classmethod
    def revision(cls, name: str) -> str:
        local = cls.find_local_file(name)
        return str((os.path.getsize(local), os.path.getmtime(local))) if local else super().revision(name)

    @classmethod
    def find_local_file(cls, name: str) -> str | None:
        """Returns the path of a file that this ComfyUI has and the cluster lacks under this name."""
        name = name.replace("\\", "/")
        local = folder_paths.get_full_path(cls.FOLDER, name) if cls.can_upload(name) else None
        try:
            if local and loading.path(endpoint_state.cluster, cls.FOLDER, name).header["name"] != name:
                return local
        except ClusterError as e:
            if e.code not in ("not_found", "bad_request"):
                raise
            return local
        return None


class LoadControlNet(UploadingLoader):
    DESCRIPTION = (
        "Loads a ControlNet on a distorch cluster. It is placed together with a MODEL of the cluster, "
        "unless virtual VRAM or an allocation gives it a placement of its own."
    )
    RETURN_TYPES = ("CONTROL_NET",)
    STOCK, FOLDER, INPUT, PART = "ControlNetLoader", "controlnet", "control_net_name", "controlnet"
    connect = staticmethod(parts.connect_controlnet)

    @staticmethod
    def can_upload(name: str) -> bool:
        """Agents read the other formats themselves, which takes none of this PC's RAM."""
        return name.lower().endswith(PICKLE_EXTENSIONS)

    def find_files(self, inputs: dict[str, Any]) -> list[loading.File]:
        name = inputs.get(self.INPUT) or ""
        if not (local := self.find_local_file(name)):
            return super().find_files(inputs)
        needed = os.path.getsize(local) + SPARE_RAM_BYTES
        if comfy.model_management.get_free_memory(loading.CPU) < needed:
            raise NeedsLocalModel(
                f"uploading {name} needs {memory_size(needed)} of free RAM; "
                f"use its safetensors version, or convert it {conversion.describe_command()}"
            )
        return [headers.bring(name, comfy.utils.load_torch_file(local, safe_load=True))]


class LoadModelPatch(Loader):
    DESCRIPTION = (
        "Loads a model patch on a distorch cluster. It is placed together with a MODEL of the cluster, "
        "so virtual VRAM and an allocation apply only with a local MODEL."
    )
    RETURN_TYPES = ("MODEL_PATCH",)
    STOCK, FOLDER, INPUT, PART = "ModelPatchLoader", "model_patches", "name", "model_patch"
    HAS_DTYPE = False
    connect = staticmethod(parts.connect_model_patch)


class LoadUpscaleModel(UploadingLoader):
    DESCRIPTION = "Loads an upscale model on a distorch cluster. A file that only this ComfyUI has is uploaded."
    RETURN_TYPES = ("UPSCALE_MODEL",)
    STOCK, FOLDER, INPUT, PART = "UpscaleModelLoader", "upscale_models", "model_name", "upscale_model"
    HAS_DTYPE = False

    @shown
    @nodes.waits_for_cluster
    def load(self, **inputs: Any) -> tuple[Any, ...]:
        import spandrel

        if local := self.find_local_file(inputs[self.INPUT]):
            tensors = spandrel.canonicalize_state_dict(comfy.utils.load_torch_file(local, safe_load=True))
            file = headers.bring(inputs[self.INPUT], tensors)
        else:
            (file,) = self.find_files(inputs)
        with loading.loading(endpoint_state.cluster, allocate=True):
            upscaler = self.build([file], inputs)
        parts.connect_upscaler(upscaler, create_deployment(self.PART, file.header, placement(inputs)))
        return (upscaler,)


class LoadLatentUpscaleModel(Loader):
    DESCRIPTION = "Loads LTX's or HunyuanVideo 1.5's latent upscale model on a distorch cluster."
    RETURN_TYPES = ("LATENT_UPSCALE_MODEL",)
    STOCK, FOLDER, INPUT, PART = "LatentUpscaleModelLoader", "latent_upscale_models", "model_name", "upscale_model"
    connect = staticmethod(parts.connect_latent_upscaler)


class LoadLTXAudioVAE(Loader):
    DESCRIPTION = "Loads the audio VAE of an LTX-2 checkpoint on one device of a distorch cluster."
    RETURN_TYPES = ("VAE",)
    STOCK, FOLDER, INPUT, PART = "LTXVAudioVAELoader", "checkpoints", "ckpt_name", "vae"
    connect = staticmethod(parts.connect_vae)

    def attach(self, loaded: Any, files: list[loading.File], wanted: dict[str, Any], dtype: Any = None) -> None:
        """The deployment gets a name of its own, because the checkpoint also has a video VAE."""
        self.connect(loaded, create_deployment(self.PART, files[0].header, wanted, "audio-"))


class _Checkpoints(Loader):
    FOLDER, INPUT = "checkpoints", "ckpt_name"


class LoadLTXTextEncoder(Loader):
    DESCRIPTION = "Loads LTX-2's text encoder on a distorch cluster: a Gemma, and the projection in a checkpoint."
    RETURN_TYPES = ("CLIP",)
    FOLDER, INPUT, PART = "text_encoders", "text_encoder", "text_encoder"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        inputs = super().INPUT_TYPES()
        inputs["required"][_Checkpoints.INPUT] = _Checkpoints.menu()
        return inputs

    @classmethod
    def read_revision(cls, inputs: dict[str, Any]) -> str:
        return f"{super().read_revision(inputs)} {_Checkpoints.read_revision(inputs)}"

    def find_files(self, inputs: dict[str, Any]) -> list[loading.File]:
        return [*super().find_files(inputs), *_Checkpoints().find_files(inputs)]

    def build(self, files: list[loading.File], inputs: dict[str, Any]) -> Any:
        return LoadCLIP().build(files, {"type": "ltxv"})

    def attach(self, loaded: Any, files: list[loading.File], wanted: dict[str, Any], dtype: Any = None) -> None:
        LoadCLIP().attach(loaded, files, wanted, dtype)


class LoadCheckpoint(Loader):
    DESCRIPTION = "Loads a checkpoint's diffusion model, text encoder and VAE on a distorch cluster."
    RETURN_TYPES: tuple[str, ...] = ("MODEL", "CLIP", "VAE")
    FOLDER, INPUT = "checkpoints", "ckpt_name"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        inputs = super().INPUT_TYPES()
        inputs["optional"].update(precision.inputs())
        for output, label in (("clip", "text encoder"), ("vae", "VAE")):
            tooltip = f"Places the {label} by hand, as allocation does for the diffusion model."
            inputs["optional"][f"{output}_allocation"] = (
                "STRING",
                {"default": "", "advanced": True, "tooltip": tooltip},
            )
        inputs["optional"].update(nodes.replica_inputs())
        inputs["optional"].update(coded_state.inputs())
        inputs["hidden"].update(clip_stored_as=("STRING", {}), vae_dtype=("STRING", {}), **nodes.HIDDEN_REPLICA_INPUTS)
        return inputs

    @shown
    @nodes.waits_for_cluster
    def load(self, **inputs: Any) -> tuple[Any, ...]:
        (file,) = self.find_files(inputs)
        mixing = {name: inputs.get(name, False) for name in nodes.HIDDEN_REPLICA_INPUTS}
        options = {
            **nodes.wanted(inputs.get("dtype", "default"), 0, ""),
            **placement(inputs),
            **precision.spec_of(inputs.get("precision", precision.EXACT), inputs.get("kernels", "")),
            **nodes.replica_spec(inputs.get("numerics", nodes.STABLE), inputs.get("run_on", ""), **mixing),
            **coded_state.spec_of(inputs.get(coded_state.FIELD, coded_state.OFF)),
        }
        model = diffusion.load_file(endpoint_state.cluster, file, options, storage.read(inputs, [file]))
        model.forms.records_apart = inputs.get("record_apart", False)
        model.forms.replaces_loader = inputs.get("compare_files", False)
        clip, vae, vision = self._load_cluster_parts(file, inputs)
        outputs = {"MODEL": model, "CLIP": clip, "VAE": vae, "CLIP_VISION": vision}
        return tuple(outputs[kind] for kind in self.RETURN_TYPES)

    def _load_parts(self, path: str) -> tuple[Any, ...]:
        """Returns the text encoder, the VAE and the image encoder. Each is None if the node or the file lacks it."""
        embeddings = folder_paths.get_folder_paths("embeddings")
        wanted = {"output_clip": "CLIP" in self.RETURN_TYPES, "output_clipvision": "CLIP_VISION" in self.RETURN_TYPES}
        loaded = comfy.sd.load_checkpoint_guess_config(
            path, embedding_directory=embeddings, output_model=False, **wanted
        )
        return tuple(loaded[1:4])

    def _load_cluster_parts(self, file: loading.File, inputs: dict[str, Any]) -> tuple[Any, ...]:
        excluded = exclusion.spec_of(inputs.get("excludes", ""))
        vae_wanted = {**nodes.wanted("default", 0, inputs.get("vae_allocation", "")), **excluded}
        stored = storage.read(inputs, [file], "clip_stored_as")
        vae_dtype = nodes.DTYPES[inputs.get("vae_dtype", "default")]
        with loading.loading(endpoint_state.cluster, wanted=vae_wanted, storage=stored, vae_dtype=vae_dtype):
            clip, vae, vision = self._load_parts(file)
        clip_wanted = {**nodes.wanted("default", 0, inputs.get("clip_allocation", "")), **excluded}
        if clip is not None:
            LoadCLIP().attach(clip, [file], clip_wanted)
            forbid_patches_in_fp8(clip, stored)
        if vision is not None:
            LoadCLIPVision().attach(vision, [file], clip_wanted)
        parts.connect_vae(vae, create_deployment("vae", file.header, vae_wanted))
        return clip, vae, vision


class LoadUnCLIPCheckpoint(LoadCheckpoint):
    DESCRIPTION = "Loads a checkpoint's diffusion model, text encoder, VAE and image encoder on a distorch cluster."
    RETURN_TYPES = ("MODEL", "CLIP", "VAE", "CLIP_VISION")


class LoadImageOnlyCheckpoint(LoadCheckpoint):
    DESCRIPTION = "Loads a checkpoint's diffusion model, image encoder and VAE on a distorch cluster."
    RETURN_TYPES = ("MODEL", "CLIP_VISION", "VAE")


NODES: dict[str, tuple[type[Loader], str]] = {
    "DistorchLoadCheckpoint": (LoadCheckpoint, "Load Checkpoint (distorch)"),
    "DistorchLoadCLIP": (LoadCLIP, "Load CLIP (distorch)"),
    "DistorchLoadCLIPVision": (LoadCLIPVision, "Load CLIP Vision (distorch)"),
    "DistorchLoadControlNet": (LoadControlNet, "Load ControlNet Model (distorch)"),
    "DistorchLoadImageOnlyCheckpoint": (LoadImageOnlyCheckpoint, "Load Image Only Checkpoint (distorch)"),
    "DistorchLoadLatentUpscaleModel": (LoadLatentUpscaleModel, "Load Latent Upscale Model (distorch)"),
    "DistorchLoadLTXAudioVAE": (LoadLTXAudioVAE, "Load LTXV Audio VAE (distorch)"),
    "DistorchLoadLTXTextEncoder": (LoadLTXTextEncoder, "Load LTXV Audio Text Encoder (distorch)"),
    "DistorchLoadModelPatch": (LoadModelPatch, "Load Model Patch (distorch)"),
    "DistorchLoadUnCLIPCheckpoint": (LoadUnCLIPCheckpoint, "Load unCLIP Checkpoint (distorch)"),
    "DistorchLoadUpscaleModel": (LoadUpscaleModel, "Load Upscale Model (distorch)"),
    "DistorchLoadVAE": (LoadVAE, "Load VAE (distorch)"),
}


def read_revisions(prompt: graph.Prompt) -> dict[str, str]:
    """Asks the cluster for the state of the files of each of the pack's loaders. It raises ClusterError."""

    def read(node: graph.Node) -> str:
        inputs = {name: value for name, value in node["inputs"].items() if not graph.is_link(value)}
        if node["class_type"] == moves.MODEL_LOADER:
            return str(nodes.LoadDiffusionModel.read_revision(inputs))
        return NODES[node["class_type"]][0].read_revision(inputs)

    return {node: read(value) for node, value in plan.find_cluster_loaders(prompt).items()}
