# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Translates ComfyUI's conditions and LoRAs for the graphs that model/arch defines. remote.py sends them."""
