name: Bug report
description: Something fails, is slower than forecast, or gives a different image.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: This report is public. Remove tokens and connection lines. For a vulnerability, follow SECURITY.md instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the whole error message.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Give the commands or attach the workflow. Name the model files and LoRAs.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Report on your PCs
      description: Press *Save a report* in ComfyUI's distorch tab, and attach the file. Or close ComfyUI, and run `distorch doctor --gpu` on each affected PC. If that fails, give its error, your system and your GPU.
    validations:
      required: true
  - type: textarea
    id: comfyui
    attributes:
      label: ComfyUI
      description: Give its version and your other node packs. Does the workflow run with ComfyUI's own loaders?
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Attach the file from `distorch doctor --bundle report.zip`. It contains no secrets or personal paths.
