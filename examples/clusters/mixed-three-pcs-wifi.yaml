# Three mixed PCs, one on Wi-Fi
#
# One PC has a 10 Gbit/s network card, and one uses its mainboard's 2.5 Gbit/s port.
# The third is on Wi-Fi, with a rate that was measured through a wall.
version: 1
nodes:
  - name: studio
    nic: 10gbps
    ram: 64GB
    disk: nvme
    devices:
      - device: rtx4090
      # An older card in the second slot, which has four lanes of PCIe 3.0: what
      # is copied to it goes at about 3.3 GB/s, from card to card at 2.1.
      - device: gtx1660ti
        host_to_device: 3.3GB/s
        peer: 2.1GB/s
  - name: office
    nic: 2.5gbps
    ram: 32GB
    disk: nvme
    devices:
      - device: rtx4070
        # A browser and the desktop take some of its 12 GiB.
        free: 11GB
  - name: sofa
    nic: wifi6
    ram: 32GB
    disk: nvme
    devices:
      - device: rtx4060ti-16gb
links:
  # Measured with a copy from one to the other: the Wi-Fi is slower through the
  # wall, and slower up than down.
  - {from: studio, to: sofa, rate: 70MB/s, round_trip: 5ms}
  - {from: sofa, to: studio, rate: 45MB/s, round_trip: 5ms}
