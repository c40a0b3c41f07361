apiVersion: v2
name: distorch
description: One diffusion model across the memory of many machines, with ComfyUI beside it
type: application
# Both are the binary's version (the file VERSION).
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.31.0-0"
keywords: [comfyui, diffusion, gpu, inference]
