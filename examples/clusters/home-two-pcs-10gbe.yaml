# Two PCs at home, joined by a 10 Gbit/s cable
#
# Each PC has an RTX 3090 and a 10 Gbit/s network card. A direct cable needs no
# switch. A link of this speed lets both PCs work on the same blocks.
version: 1
nodes:
  - name: den
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices: [{device: rtx3090}]
  - name: attic
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices: [{device: rtx3090}]
