// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// Kind is a kind of location for weights. Faster kinds have lower values.
type Kind int

// Values of Kind.
const (
	Device Kind = iota // the compute device itself
	Donor              // another device of the node
	RAM                // the node's own RAM
	Remote             // another node's RAM
	Disk               // the checkpoint
	kinds
)

// String returns the kind's name for metrics and messages.
func (k Kind) String() string {
	if k < 0 || k >= kinds {
		return fmt.Sprintf("Kind(%d)", int(k))
	}
	return [kinds]string{"device", "donor", "ram", "remote", "disk"}[k]
}

// BytesInTier returns the size of a launch's weights in the location where they are kept between uses.
func (s *Stage) BytesInTier(l *Launch) tensor.Bytes {
	if s.Stored || l.Tier == Disk {
		return l.Stored
	}
	return l.Packed
}

// Streamed reports whether a launch's weights are transferred to a staging slot on the device for each use.
func (s *Stage) Streamed(l *Launch) bool {
	return l.Packed > 0 && (s.Stored || l.Tier != Device)
}

// InPlace reports whether a launch's weights are read from the file directly into their final location.
func (s *Stage) InPlace(l *Launch) bool {
	visible := l.Tier == RAM || l.Tier == Device && !s.HasDedicatedMemory
	return s.Stored && visible && !l.Quantised
}

// Reading returns the sizes of the two RAM buffers for loading. raw holds one launch's weights in
// the file's format. second holds them after quantising, or after packing for another node's RAM.
func (s *Stage) Reading(launches []Launch) (raw, second tensor.Bytes) {
	for i := range launches {
		l := &launches[i]
		if l.Packed == 0 || l.Tier == Disk || s.InPlace(l) {
			continue
		}
		raw = max(raw, l.File)
		if l.Quantised {
			second = max(second, l.Stored)
		}
		if l.Tier == Remote && !s.Stored {
			second = max(second, l.Packed)
		}
	}
	return raw, second
}

// Staging describes the buffers through which weights are transferred to the device.
type Staging struct {
	Depth, Bounces int          // the numbers of slots on the device and of bounce buffers in RAM
	Slot, Bounce   tensor.Bytes // the size of each slot and each bounce buffer
	Raw            tensor.Bytes // buffer for stored bytes from another device, before they are packed
}

// Staging returns the staging buffers that the launches need, given where their weights are kept.
func (s *Stage) Staging(launches []Launch) (n Staging) {
	ring := s.Ring
	if ring == 0 {
		ring = 2
	}
	streamed := 0
	for i := range launches {
		l := &launches[i]
		if !s.Streamed(l) {
			continue
		}
		streamed++
		n.Slot, n.Depth = max(n.Slot, l.Packed), max(n.Depth, s.Slots, 1)
		if l.Tier != Device {
			n.Depth = max(n.Depth, ring)
		}
		switch {
		case l.Tier == Donor && s.Stored:
			n.Raw = max(n.Raw, l.Stored)
		case l.Tier == Remote || l.Tier == Disk:
			n.Bounce = max(n.Bounce, s.BytesInTier(l))
		}
	}
	n.Depth = min(n.Depth, streamed)
	if n.Bounce > 0 {
		n.Bounces = max(n.Depth, 2)
	}
	return n
}
