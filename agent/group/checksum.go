// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"

	"github.com/distorch/distorch/model/graph/shares"
)

// With a coded state, a CRC-32C follows the rows of each chunk. Any bytes decode to plausible values,
// and an unencrypted link has only TCP's checksum. A member sends the checksum even if the chunk
// has no rows. That keeps the others from running ahead and overwriting codes that it still reads.

// DamagedError reports that the rows from a member do not match their checksum.
type DamagedError struct{ Member int }

func (e *DamagedError) Error() string {
	return fmt.Sprintf("data from member %d does not match its checksum; check the network and the memory of both nodes", e.Member)
}

// checkedMessage is one member's part of an item. Its ranges count from the start of Member.Window.
type checkedMessage struct {
	item     uint64
	from     int
	rows     []shares.ByteRange
	checksum shares.ByteRange
}

// sum returns the CRC-32C of the rows in a window. The item's number is the initial value, so that
// the rows of an earlier block do not pass.
func (m *checkedMessage) sum(window []byte) uint32 {
	crc, table := uint32(m.item), crc32.MakeTable(crc32.Castagnoli)
	for _, s := range m.rows {
		crc = crc32.Update(crc, table, window[s.At:][:s.Bytes])
	}
	return crc
}

// sendChecked sends rows and their checksum to some members, once the last launch has ended.
func (x *forward) sendChecked(ctx context.Context, m checkedMessage, to ...int) error {
	if len(to) == 0 {
		return nil
	}
	if err := x.ready(ctx, x.last); err != nil {
		return err
	}
	send := func() {
		window := x.member.Window()
		binary.LittleEndian.PutUint32(window[m.checksum.At:], m.sum(window))
		for _, s := range slices.Concat(m.rows, []shares.ByteRange{m.checksum}) {
			for _, member := range to {
				x.addToBatch(member, Message{Item: m.item, ByteRange: s})
			}
		}
	}
	if x.copier == nil {
		send()
	} else {
		for _, s := range m.rows {
			x.copier.copyOut(s, x.last.Event(), func() {})
		}
		x.copier.sends <- pendingSend{x.last.Event(), send}
	}
	x.endBatch()
	return nil
}

// awaitChecked waits for the other members' parts of one item, and copies them to the device. It
// returns a *DamagedError if one does not match its checksum.
func (x *forward) awaitChecked(ctx context.Context, messages []checkedMessage) error {
	if len(messages) == 0 {
		return nil
	}
	var rows []shares.ByteRange
	expected := make([][]shares.ByteRange, len(x.f.Shares))
	for _, m := range messages {
		rows, expected[m.from] = append(rows, m.rows...), append(slices.Clone(m.rows), m.checksum)
	}
	if _, err := x.receive(ctx, messages[0].item, func(member int) []shares.ByteRange { return expected[member] }); err != nil {
		return err
	}
	window := x.member.Window()
	for _, m := range messages {
		if binary.LittleEndian.Uint32(window[m.checksum.At:]) != m.sum(window) {
			return &DamagedError{m.from}
		}
	}
	if x.copier != nil && len(rows) > 0 {
		x.last = x.copier.copyIn(rows, 0, x.last)
	}
	return nil
}
