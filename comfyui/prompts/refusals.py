# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The typed refusals of a plan, with the words that the user reads."""

from __future__ import annotations

import dataclasses
import enum


@enum.unique
class Obstacle(enum.Enum):
    """Each value is a clause that can follow "because"."""

    # These are about the whole prompt.
    NO_SAMPLER = "no sampler of this workflow uses a diffusion model whose loader distorch can replace"
    EXPLICIT_LOADER = "the workflow has one of distorch's loaders"
    UNREADABLE = "its nodes cannot be analysed ({detail})"
    UNSUPPORTED_COMFYUI = "this ComfyUI is too new or too old for node outputs"
    REMOTE_FILE = "{file} is only on {detail}"

    # These keep a node from both a job and a split model.
    NODE = "{node} {detail}"  # The detail is the obstacle of its NodeClass, or of its Move.
    LOOP = "{node} begins a loop"

    # These keep a node from a job.
    USES_CLUSTER = "{node} uses the cluster"
    FAILS_IN_CHILD = "{node} fails in the child process"
    LOCAL_OUTPUT = "{node} has an output that only ComfyUI can read"
    SHARED_MODEL = "{node} shares a model with {detail}, which runs in ComfyUI"

    # These keep a sampler's steps from being shared.
    OWN_SAMPLING = "{node} does not sample with ComfyUI's own type of model, so its steps cannot be shared"
    MODEL_FROM_SAMPLER = "{node} gets its model or its ControlNet through {detail}. Connect it around that node"
    NOT_IN_JOB = "{node} runs only in ComfyUI"

    # These keep a node from a guest's job.
    NOT_FOR_GUESTS = "{node} may not run for another PC"
    NO_CONSENT = '{node} runs for another PC only after "Add node packs" or "Allow all installed nodes" on that PC'
    UNCONFINED_GUEST = (
        "that PC runs {node} only on Linux with Landlock and the latest distorch, "
        'or after "Allow all installed nodes" there'
    )
    FILE_FORMAT = "{node} loads {file}, which is no safetensors or GGUF file"
    LARGE_PICKLE = "{node} loads {file}, which is a pickle file of over {detail} MiB. Convert it to safetensors"
    WRAPPED_LOADER = "{node} is changed by another node pack"
    LACKING_PACK = "that PC lacks {node}, or has another version. Install this PC's version of {detail} there"
    FAILS_ON_GUEST = "an earlier job has ended at {node} on that PC ({detail})"

    # These keep a node from a split model.
    OWN_MODEL = "{node} loads a model in ComfyUI"
    OWN_CODE = "{node} runs only with ComfyUI's own code"
    GENERATES_TEXT = "{node} generates text, which only the GPUs of this PC do"
    PASSES_MODEL = "{node} passes its model on, so it would sample twice if the other PC were lost"
    LOOP_KEEPS_MODEL = "{node} begins a loop, which cannot return to ComfyUI's models"
    CHAINED_SAMPLER = "{node} takes its model from a latent, which cannot return to ComfyUI's models"
    GUESTS_FILE = "{file} is only on {detail}, where only ComfyUI's own code can load it"


@dataclasses.dataclass(frozen=True)
class Refusal:
    """Why a prompt, or one of its nodes, stays in ComfyUI. Code decides by its obstacle, and never by its text."""

    obstacle: Obstacle
    node: str = ""  # As graph.describe_node names it.
    detail: str = ""
    file: str = ""

    def __str__(self) -> str:
        return self.obstacle.value.format(node=self.node, detail=self.detail, file=self.file)


NO_SAMPLER = Refusal(Obstacle.NO_SAMPLER)
