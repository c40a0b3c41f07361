# GPU servers on InfiniBand or RoCE: they write activations and weights straight into each
# other's memory. The network must be one that nobody else can listen to.
transport:
  clearPayloads: true
agents:
  gpu:
    gpu: {vendor: nvidia, count: 8}
    memory: 256Gi
    models: [{hostPath: /var/lib/models}]
    # PyTorch, distorch built with UCX, and UCX: tools/packaging/Dockerfile.rdma makes it.
    image: registry.example.com/distorch-rdma:0.2.0
    program: /usr/local/bin/distorch
    hostNetwork: true
    # As the device plugin for RDMA calls its devices.
    resources: {limits: {rdma/hca_shared_devices_a: 1}}
    env: {UCX_NET_DEVICES: "mlx5_0:1"}
