# A lab of 64 machines
#
# The machines are in four racks, each with a shared uplink. Half of the newest
# machines also have a fast fabric.
version: 1
nodes:
  # A range in a name stands for several identical machines.
  - name: lab-{01..16} # the newest
    nic: 100gbps
    latency: 15us
    ram: 1TB
    disk: nvme
    host_bus: 300GB/s
    devices: [{device: h100-sxm, count: 8}]
  - name: lab-{17..32}
    nic: 100gbps
    latency: 15us
    ram: 512GB
    disk: nvme
    host_bus: 150GB/s
    devices: [{device: a100-40g-sxm, count: 4}]
  - name: lab-{33..48} # workstations
    nic: 10gbps
    latency: 40us
    ram: 128GB
    disk: nvme
    devices: [{device: rtx4090, count: 2}]
  - name: lab-{49..64} # students' desktops, which use some of the memory
    nic: 10gbps
    latency: 40us
    ram: 64GB
    disk: sata
    devices: [{device: rtx4070, free: 10GB}]
groups:
  # Eight of the newest machines have a fabric besides the network, of 400 Gbit/s
  # for each GPU.
  - name: fabric
    kind: island
    nodes: ["lab-{01..08}"]
    rate: 45GB/s
    latency: 5us
  - {name: rack-1, kind: rack, nodes: ["lab-{01..16}"], rate: 200gbps, latency: 5us}
  - {name: rack-2, kind: rack, nodes: ["lab-{17..32}"], rate: 100gbps, latency: 5us}
  - {name: rack-3, kind: rack, nodes: ["lab-{33..48}"], rate: 10gbps, latency: 5us}
  - {name: rack-4, kind: rack, nodes: ["lab-{49..64}"], rate: 10gbps, latency: 5us}
