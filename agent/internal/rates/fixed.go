// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"time"

	"github.com/distorch/distorch/agent/engine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Fixed holds rates in bytes/s that a node reports instead of measuring them. Such a node also learns no correction
// factors. Tests use it, so that the machine's load does not decide their plans.
type Fixed struct {
	Disk, Decode, Link float64
	RoundTrip          time.Duration
	// Copies returns the rates of a device's copies from RAM, to RAM and from another device.
	Copies func(engine.DeviceID) (in, out, peer float64)
}

// addFixed is Add without measurements.
func (t *copyRates) addFixed(d *deviceCopyRates) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var peer float64
	d.bus.HostToDevice, d.bus.DeviceToHost, peer = t.Fixed.Copies(d.info.ID)
	for _, other := range t.devices {
		if other.info.Kind != d.info.Kind {
			continue
		}
		_, _, otherPeer := t.Fixed.Copies(other.info.ID)
		d.peers = append(d.peers, &pb.DevicePeer{Device: string(other.info.ID), BytesPerSecond: min(peer, otherPeer)})
		other.peers = append(other.peers, &pb.DevicePeer{Device: string(d.info.ID), BytesPerSecond: min(peer, otherPeer)})
	}
	t.devices = append(t.devices, d)
}
