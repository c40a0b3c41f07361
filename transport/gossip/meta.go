// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"encoding/binary"
	"fmt"
)

// Meta is the metadata that a member sends with every alive message.
type Meta struct {
	ID          string   // node id; also the member's name
	Incarnation [16]byte // of the process
	Epoch       uint64   // newest plan epoch that the node has seen
	Port        uint16   // its gRPC port
	// Leaving is set by Run before it leaves, because memberlist's events do not distinguish a departure from
	// a failure.
	Leaving bool
}

const (
	metaVersion = 1
	metaFixed   = 1 + 1 + 16 + 8 + 2 + 1
	// MaxMetaBytes is memberlist's limit on the size of metadata.
	MaxMetaBytes = 512
	maxID        = 255
)

// encode returns the wire format: version u8, flags u8 (1: leaving), incarnation [16]byte, epoch u64, port
// u16, length of the id u8, id. Integers are little-endian.
func (m *Meta) encode() ([]byte, error) {
	if m.ID == "" || len(m.ID) > maxID {
		return nil, fmt.Errorf("node id of %d bytes, want 1 to %d", len(m.ID), maxID)
	}
	b := make([]byte, 0, metaFixed+len(m.ID))
	var flags byte
	if m.Leaving {
		flags = 1
	}
	b = append(b, metaVersion, flags)
	b = append(b, m.Incarnation[:]...)
	b = binary.LittleEndian.AppendUint64(b, m.Epoch)
	b = binary.LittleEndian.AppendUint16(b, m.Port)
	b = append(b, byte(len(m.ID)))
	return append(b, m.ID...), nil
}

func parseMeta(b []byte) (m Meta, err error) {
	if len(b) < metaFixed || len(b) > MaxMetaBytes {
		return m, fmt.Errorf("metadata has an invalid length of %d bytes", len(b))
	}
	if b[0] != metaVersion {
		return m, fmt.Errorf("metadata has version %d, this build supports %d", b[0], metaVersion)
	}
	if b[1] > 1 {
		return m, fmt.Errorf("metadata has unknown flags %#x", b[1])
	}
	m.Leaving = b[1] == 1
	m.Incarnation = [16]byte(b[2:18])
	m.Epoch = binary.LittleEndian.Uint64(b[18:])
	m.Port = binary.LittleEndian.Uint16(b[26:])
	n := int(b[28])
	if n == 0 || n != len(b)-metaFixed {
		return m, fmt.Errorf("node id of %d bytes in metadata of %d bytes", n, len(b))
	}
	m.ID = string(b[metaFixed:])
	return m, nil
}
