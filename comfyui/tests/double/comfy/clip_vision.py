# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: an image encoder."""

from . import LocalOnly


class Output:
    """An image's embeddings, as attributes."""


class ClipVisionModel:
    def encode_image(self, image, crop=True):
        raise LocalOnly
