# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists other packs' nodes that read or rearrange a prompt's images, videos and sounds, by class name.

A language model has read their source: comfyui-tooling-nodes at 5d3194f, and VideoHelperSuite at 4ee72c0.
"""

from __future__ import annotations

from ...prompts import graph

STARTS_FFMPEG = "starts FFmpeg, which only ComfyUI may do"
# These nodes cannot run in a child. Each text completes a sentence that begins with the node.
OBSTACLES = {
    "ETN_LoadImageCache": "reads an upload from ComfyUI's memory",
    "VHS_LoadAudio": STARTS_FFMPEG,
    "VHS_LoadAudioUpload": STARTS_FFMPEG,
    "VHS_LoadImagePath": STARTS_FFMPEG,
    "VHS_LoadVideoFFmpeg": STARTS_FFMPEG,
    "VHS_LoadVideoFFmpegPath": STARTS_FFMPEG,
}
# The sound at these sockets starts FFmpeg when another node first reads it.
LOCAL_SOCKETS = {"VHS_LoadVideo": (2,), "VHS_LoadVideoPath": (2,)}
# These nodes download their file if its path is a URL. Each has the name of that input.
PATH_INPUTS = {
    "VHS_LoadAudio": "audio_file",
    "VHS_LoadImagePath": "image",
    "VHS_LoadVideoFFmpegPath": "video",
    "VHS_LoadVideoPath": "video",
}
BATCH_INPUT = "meta_batch"  # With this input, each run of a loader consumes the next frames of a video.
# ComfyUI may run these nodes early, unless has_no_side_effect refuses their inputs.
PURE = frozenset((
    *OBSTACLES,
    *LOCAL_SOCKETS,
    "ETN_LoadImageBase64",
    "ETN_LoadMaskBase64",
    "VHS_DuplicateImages",
    "VHS_DuplicateMasks",
    "VHS_GetImageCount",
    "VHS_GetMaskCount",
    "VHS_LoadImages",
    "VHS_LoadImagesPath",
    "VHS_MergeImages",
    "VHS_MergeMasks",
    "VHS_SelectEveryNthImage",
    "VHS_SelectEveryNthMask",
    "VHS_SplitImages",
    "VHS_SplitMasks",
    "VHS_VideoInfo",
    "VHS_VideoInfoLoaded",
    "VHS_VideoInfoSource",
))


def has_no_side_effect(node: graph.Node) -> bool:
    """Returns whether ComfyUI may run a node of PURE early. A path from another node could be a URL."""
    inputs = node["inputs"]
    path = inputs.get(PATH_INPUTS.get(node["class_type"], ""), "")
    return BATCH_INPUT not in inputs and isinstance(path, str) and "://" not in path
