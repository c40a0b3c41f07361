# Two PCs at home, 1 GbE
#
# Both PCs use the router's 1 Gbit/s ports. This is a minimal cluster file: it has
# device names from the catalogue (`distorch devices`), the network card and the RAM.
# All other keys have defaults.
version: 1
nodes:
  - name: den
    nic: 1gbps
    ram: 32GB
    disk: nvme
    devices:
      - device: rtx3090
  - name: bedroom
    nic: 1gbps
    ram: 16GB
    disk: sata
    devices:
      - device: rtx3060-12gb
