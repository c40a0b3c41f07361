# The same for Flux, in a namespace that is there.
apiVersion: source.toolkit.fluxcd.io/v1
kind: OCIRepository
metadata:
  name: distorch
  namespace: distorch
spec:
  interval: 1h
  url: oci://registry.example.com/ai/charts/distorch
  ref: {tag: 0.2.0}
---
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata:
  name: distorch
  namespace: distorch
spec:
  interval: 1h
  # Flux waits for the nodes, and their image with PyTorch has some GB.
  timeout: 30m
  chartRef: {kind: OCIRepository, name: distorch}
  values:
    coordinator:
      replicas: 3
    agents:
      gpu:
        gpu: {vendor: nvidia}
        memory: 32Gi
        models: [{claim: models}]
