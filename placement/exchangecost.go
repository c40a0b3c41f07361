// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

// exchangeSeconds is the fixed cost of a block's exchange: system calls, thread wake-ups and the launches of the
// block's pieces. The benchmark household-step measures it. A GPU computes meanwhile, and a CPU does not.
const exchangeSeconds = 0.5e-3

// withHostCost adds the compute time that the exchange takes from members that are CPUs.
func (t *seqGroup) withHostCost(of traffic) traffic {
	if t.devices[0].Kind == KindCPU {
		of.work += exchangeSeconds
	}
	return of
}

// stagedSeconds returns the time of a block on a link without limit, if member i is a GPU. open is its compute time
// that hides nothing. The bytes in and out pass through host memory, on one copy queue.
func (t *seqGroup) stagedSeconds(i int, open, in, out line) line {
	if t.devices == nil || t.devices[i].Kind == KindCPU { // the ideal group of a lower bound has no devices
		return line{}
	}
	open.base += exchangeSeconds
	if rate := t.devices[i].HostToDevice; rate > 0 && t.spansMachines { // within a machine, the port is this bus
		open.base, open.slope = open.base+(in.base+out.base)/rate, open.slope+(in.slope+out.slope)/rate
	}
	return open
}

// peerRate returns the sum of the link rates of a group's members on other machines than node i, and the slowest of
// these members. Node i cannot exchange faster than that, whatever its own link is.
func (f *searchSpace) peerRate(i int, members []int) (rate float64, slowest *Node) {
	for _, j := range members {
		peer := &f.nodes[j]
		if peer.machine() == f.nodes[i].machine() {
			continue
		}
		rate += peer.Link.BytesPerSecond / float64(f.countOnMachine(j, members))
		if slowest == nil || peer.Link.BytesPerSecond < slowest.Link.BytesPerSecond {
			slowest = peer
		}
	}
	return rate, slowest
}

// limitingMachine returns the machine whose link limits the exchange of member i.
func (t *seqGroup) limitingMachine(f *searchSpace, i int) NodeID {
	n := &f.nodes[t.nodes[i]]
	if rate, peer := f.peerRate(t.nodes[i], t.nodes); rate == t.ports[i].rate && rate < n.Link.BytesPerSecond {
		return peer.machine()
	}
	return n.machine()
}
