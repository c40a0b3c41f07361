# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives the PC of every_process.py finite RAM and Windows' commit limit, if its setting ram_mib is not 0.

The models are narrow, so each byte of their weights counts as weight_scale bytes. ComfyUI's own code decides which
weights it copies into RAM, and which it reads again. The PC has no file cache.
"""

import functools
import math

MIB = 1 << 20


def list_actions(machine):
    """Returns the functions that change a module after its import.

    A name that begins with a dot is of the node pack.
    """
    if not machine.settings.ram_mib:
        return {}
    return {
        "psutil": functools.partial(_limit_ram, machine),
        "comfy.model_patcher": functools.partial(_scale_copies, machine),
        ".cluster.endpoint.machine": functools.partial(_limit_commit, machine),
        ".workers.planning.files": functools.partial(_scale_files, machine),
    }


def _count_used_ram(machine):
    return machine.settings.system_mib * MIB + sum(usage.ram for usage in machine.pc.usages().values())


def _limit_ram(machine, psutil):
    real = psutil.virtual_memory()

    def virtual_memory():
        total = machine.settings.ram_mib * MIB
        return real._replace(total=total, available=max(0, total - _count_used_ram(machine)))

    psutil.virtual_memory = virtual_memory


def _limit_commit(machine, module):
    def estimate_free_commit(_):
        if not machine.settings.commit_mib:
            return math.inf
        gpu_bytes = sum(sum(usage.gpus) for usage in machine.pc.usages().values())
        return max(0, machine.settings.commit_mib * MIB - _count_used_ram(machine) - gpu_bytes)

    module.Machine.estimate_free_commit = estimate_free_commit


def _scale_copies(machine, module):
    patcher = module.ModelPatcherDynamic
    measure, free = patcher.loaded_ram_size, patcher.partially_unload_ram
    scale = machine.settings.weight_scale
    patcher.loaded_ram_size = lambda self: scale * measure(self)
    patcher.partially_unload_ram = lambda self, size, *args, **kwargs: scale * free(self, size / scale, *args, **kwargs)


def _scale_files(machine, module):
    measure = module.measure_models
    module.measure_models = lambda *nodes: machine.settings.weight_scale * measure(*nodes)
