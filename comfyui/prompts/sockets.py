# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Classifies the types of nodes' sockets and the names of their inputs."""

import re

TENSOR_TYPES = {"LATENT", "IMAGE", "MASK", "CONDITIONING", "SIGMAS", "AUDIO", "AUDIO_ENCODER_OUTPUT"}
DATA_TYPES = {*TENSOR_TYPES, "INT", "FLOAT", "STRING", "BOOLEAN", "COMBO", "VHS_VIDEOINFO"}
LIGHT_TYPES = {"NOISE", "VIDEO"}  # objects that hold no model
ADDED_MODEL_TYPES = {"CONTROL_NET", "MODEL_PATCH"}  # their weights join a recorded model's deployment
WEIGHT_TYPES = {"MODEL", "CLIP", "VAE", "CLIP_VISION", "UPSCALE_MODEL", "LATENT_UPSCALE_MODEL", *ADDED_MODEL_TYPES}
RESULT_TYPES = {"LATENT", "IMAGE", "AUDIO", "VIDEO"}
COUNTERS = re.compile("seed|index")  # the names of inputs that change with each prompt and not its duration
LOOP_TYPE = re.compile("FLOW_CONTROL|LIST_CONTROL|LOOP")  # links the beginning of a loop to its end
