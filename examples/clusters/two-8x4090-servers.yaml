# Two servers with eight RTX 4090 each
#
# The servers are connected at 25 Gbit/s. These GPUs cannot copy to each other
# directly, so their transfers pass through RAM, at the catalogue's peer rate. All
# eight GPUs of a server share its memory bus.
version: 1
nodes:
  - name: left
    nic: 25gbps
    latency: 30us
    ram: 512GB
    disk: nvme
    host_bus: 120GB/s
    devices:
      - {device: rtx4090, count: 8}
  - name: right
    nic: 25gbps
    latency: 30us
    ram: 512GB
    disk: nvme
    host_bus: 120GB/s
    devices:
      - {device: rtx4090, count: 8}
