// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import "sync/atomic"

// Traffic counts the payload bytes of WRITEs and READs between a Host and a peer. Retransmitted bytes count again.
type Traffic struct {
	Peer           NodeID
	Sent, Received uint64 // bytes
}

// traffic holds the counters behind Traffic.
type traffic struct{ sent, received atomic.Uint64 }

// trafficOf returns the counters of a peer. The caller holds h.mu.
func (h *Host) trafficOf(peer NodeID) *traffic {
	t := h.traffic[peer]
	if t == nil {
		t = &traffic{}
		h.traffic[peer] = t
	}
	return t
}

// Traffic returns the totals for each peer since the Host was created, in no particular order.
func (h *Host) Traffic() []Traffic {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := make([]Traffic, 0, len(h.traffic))
	for peer, t := range h.traffic {
		out = append(out, Traffic{peer, t.sent.Load(), t.received.Load()})
	}
	return out
}
