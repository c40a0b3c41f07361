# A workshop of eight different hosts
#
# Machines of different ages share a 10 Gbit/s switch. The two oldest have 1 Gbit/s
# network cards. One machine has no GPU, and contributes only its CPU and
# its RAM.
version: 1
nodes:
  - name: anvil
    nic: 10gbps
    ram: 128GB
    disk: nvme
    devices:
      - {device: a6000, count: 2, peer: 50GB/s} # an NVLink bridge between them
  - name: bellows
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices:
      - {device: rtx3090, count: 2, peer: 50.8GB/s} # a bridge here too
  - name: chisel
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices: [{device: rtx4090}]
  - name: drill
    nic: 10gbps
    ram: 32GB
    disk: nvme
    devices: [{device: rx7900xtx}]
  - name: engraver
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices: [{device: a5000}]
  - name: file
    nic: 1gbps
    ram: 32GB
    disk: sata
    devices: [{device: rtx3080}]
  - name: gauge
    nic: 1gbps
    ram: 32GB
    disk: sata
    devices: [{device: rtx3060-12gb}]
  - name: hammer
    nic: 10gbps
    ram: 384GB
    lend: 256GB # keeps weights that the others stream
    disk: nvme
    devices: [{device: epyc-9654}]
