# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's node classes and their titles, by the names under which ComfyUI registers them."""

from . import loaders, quality_prompt, quality_report, quality_timer, run_on_cluster
from .demo import DemoPicture, DemoText
from .nodes import ClusterStatus, LoadDiffusionModel, Plan, Workload
from .parallel_steps import ParallelSteps, StepParallelSampler
from .text import SaveConditioning
from .transfer import ExportText, Receive, Send

NODE_CLASS_MAPPINGS = {
    "DistorchLoadDiffusionModel": LoadDiffusionModel,
    "DistorchWorkload": Workload,
    "DistorchClusterStatus": ClusterStatus,
    "DistorchPlan": Plan,
    "DistorchSaveConditioning": SaveConditioning,
    quality_prompt.TIMER: quality_timer.TimeSampling,
    quality_prompt.REPORT: quality_report.CompareRenderings,
    "DistorchDemoText": DemoText,
    "DistorchDemoPicture": DemoPicture,
    "DistorchSend": Send,
    "DistorchReceive": Receive,
    "DistorchExportText": ExportText,
    "DistorchRunOnCluster": run_on_cluster.RunOnCluster,
    "DistorchParallelSteps": ParallelSteps,
    "DistorchStepParallelSampler": StepParallelSampler,
    **{name: node for name, (node, _) in loaders.NODES.items()},
}

NODE_DISPLAY_NAME_MAPPINGS = {
    "DistorchLoadDiffusionModel": "Load Diffusion Model (distorch)",
    "DistorchWorkload": "Workload (distorch)",
    "DistorchClusterStatus": "Cluster Status (distorch)",
    "DistorchPlan": "Plan (distorch)",
    "DistorchSaveConditioning": "Save Conditioning (distorch)",
    quality_prompt.TIMER: "Time Sampling (distorch)",
    quality_prompt.REPORT: "Compare Renderings (distorch)",
    "DistorchDemoText": "Demo Text (distorch)",
    "DistorchDemoPicture": "Demo Picture (distorch)",
    "DistorchSend": "Send (distorch)",
    "DistorchReceive": "Receive (distorch)",
    "DistorchExportText": "Export Text (distorch)",
    "DistorchRunOnCluster": run_on_cluster.TITLE,
    "DistorchParallelSteps": "Parallel Steps (distorch)",
    "DistorchStepParallelSampler": "Step-Parallel Sampler (distorch)",
    **{name: title for name, (_, title) in loaders.NODES.items()},
}
