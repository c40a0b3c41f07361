// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

// pageableShare is the assumed rate of copies from pageable RAM as a share of HostToDevice, where
// it was not measured. Such a copy passes through a pinned buffer.
const pageableShare = 0.5

// ramSource returns the node's RAM as an offload tier of d, one of g devices that share it.
func (n *Node) ramSource(d *Device, g int) source {
	s := source{kind: TierRAM, where: "cpu", capacity: n.RAM / Bytes(g), rate: d.HostToDevice}
	if n.HostBus > 0 {
		s.rate = min(s.rate, n.HostBus/float64(g))
	}
	if s.pageable = min(n.PageableRAM, n.RAM) / Bytes(g); s.pageable > 0 {
		if s.pageableRate = d.PageableToDevice; s.pageableRate == 0 {
			s.pageableRate = pageableShare * d.HostToDevice
		}
		s.pageableRate = min(s.pageableRate, s.rate)
	}
	return s
}

// seconds returns the time to copy n bytes of a tier, starting at offset.
func (s source) seconds(offset, n Bytes) float64 {
	slow := min(offset+n-(s.capacity-s.pageable), n)
	if s.pageable == 0 || slow <= 0 {
		return float64(n) / s.rate
	}
	return float64(n-slow)/s.rate + float64(slow)/s.pageableRate
}
