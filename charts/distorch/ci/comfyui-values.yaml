agents:
  ram: {memory: 16Gi}
comfyui:
  enabled: true
  image: registry.example.com/studio/comfyui:0.50
  directory: /opt/ComfyUI
  args: [--lowvram]
  allow: [10.0.0.0/8]
  workers: {max: 3, idle: 30m}
  gpu: {vendor: nvidia}
  models: [{hostPath: /var/lib/comfyui/models}, {claim: encoders}]
  storage:
    customNodes: {claim: nodes}
    output: {size: ""}
