# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several tiles, images, context windows or parallel steps in flight, although ComfyUI asks for one at a time.

The pack does not copy ComfyUI's tiling or blending. It runs ComfyUI's own loop twice:

1. A rehearsal runs the loop without a model, which lists the tiles or windows. The next few of them are rehearsed up
   to their model call, which is recorded and sent.
2. The real loop runs as usual. At each model call it waits for the answer in flight, and the pack sends another call.

The real loop gets only finished tensors, and blends them in its usual order with its own kernels. No thread, NumPy
array or GPU stream can therefore read unfinished memory, and the progress bar counts finished tiles.

A tile's answer is used only if the real call has the same arguments as the rehearsed one, bit for bit. Otherwise the
remaining tiles run in sequence. Models are recorded in ComfyUI's order, so a VAE that draws noise gets the same noise.
The first plan is made for the largest tile, so edge tiles need no new plan.

See docs/design/parallelism.md.
"""
