// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/model/graph/shares"
)

// tailBlock stands for the shared tail where a block's number is asked for.
const tailBlock = -2

var errNoSharedTail = errors.New("this stage has no tail that members can share")

// CheckSharedTail returns nil if members with this partition can use Forward.SharedTail, with
// output that is bit-identical to that of the leader's own tail. No forward may be in progress.
func (r *Run) CheckSharedTail(ctx context.Context, parts []shares.Span) error {
	if r.tail == nil {
		return errNoSharedTail
	}
	if r.member.IsSharded() { // Alike covers its tail.
		return nil
	}
	key := fmt.Sprint("tail", parts)
	if err, known := r.invariant[key]; known {
		return err
	}
	var errs []error
	for _, own := range parts {
		if own.Len() > 0 {
			_, err := r.tail.Piece(own)
			errs = append(errs, err)
		}
	}
	err := errors.Join(errs...)
	if check := r.member.invariance; err == nil && check != nil {
		err = check.Check(ctx, rowtest.Members{Sized: r.sized, Tail: r.tail, Parts: parts})
	}
	if ctx.Err() == nil {
		r.invariant[key] = err
	}
	return err
}

// ownTail computes the first part of the tail for this member's tokens.
func (x *forward) ownTail(ctx context.Context) error {
	launch := x.member.launch[launchKey{part: tail}]
	p, err := x.rowPiece(ctx, programKey{part: tail, own: x.own}, launch, true, x.tail.Piece)
	if err != nil {
		return err
	}
	x.ended = nil // all rows end with this launch
	return x.issue(ctx, launch, p, tailBlock, x.blocks[len(x.blocks)-1].next, 0)
}
