# ComfyUI on cards that agents have, too.
agents:
  gpu:
    gpu: {vendor: amd, access: runtimeClass, groups: [109, 44]}
    memory: 16Gi
comfyui:
  enabled: true
  image: registry.example.com/studio/comfyui:0.50
  gpu: {vendor: amd, access: runtimeClass, groups: [109, 44]}
  env: {HOME: /opt/ComfyUI}
  annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: false}
