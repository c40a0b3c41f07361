// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"

	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Leader is the member that has the forward's output.
const Leader = 0

// Message is rows on their way to other members.
type Message struct {
	// Item numbers the tensor within the forward. Lower numbers are needed first and must be sent
	// first.
	Item             uint64
	shares.ByteRange // in the sender's window
	// At plus Shift is the offset in the receiver's window. It is 0 unless the members are sharded.
	Shift tensor.Bytes
}

// Exchange carries rows between the members of a group during one forward. Rows of
// another forward, or of an earlier attempt at this one, must not arrive in it.
type Exchange interface {
	// Send writes a range of this member's window into another member's window. It
	// does not wait. The bytes stay as they are until the other one has them, or the
	// forward has ended.
	Send(to int, m Message)
	// Await returns when n bytes of an item have arrived in this member's window, from all
	// others together, or with the reason why they will not.
	Await(ctx context.Context, item uint64, n int64) error
}
