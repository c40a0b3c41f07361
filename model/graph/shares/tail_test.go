// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares_test

import (
	"testing"

	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// With a shared tail, a member sends the leader a small fraction of the last state.
func TestSharedTailSendsLess(t *testing.T) {
	size := func(parts []shares.ByteRange) (n tensor.Bytes) {
		for _, part := range parts {
			n += part.Bytes
		}
		return n
	}
	for _, published := range families.Published() {
		p := program(t, published)
		if p.Model.HasCaches() {
			continue // see TestParallelismRefusesCaches
		}
		cut, err := shares.New(p, 2)
		if err != nil {
			t.Fatal(err)
		}
		s, err := cut.At(p)
		if err != nil {
			t.Fatal(err)
		}
		own := shares.Span{First: 7, End: s.Tokens}
		tail, err := s.Tail()
		if err == nil {
			_, err = tail.Piece(own)
		}
		if err != nil {
			t.Errorf("%s: %v", published.Name, err)
			continue
		}
		if result, state := size(tail.OutputRanges(own)), size(s.OutputRanges(len(p.Runs)-1, own)); result == 0 || result > state/8 {
			t.Errorf("%s: the shared tail sends %v, and the last state has %v", published.Name, result, state)
		}
	}
}
