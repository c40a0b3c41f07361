// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestInvalidStateBitsAreRefused(t *testing.T) {
	for want, s := range map[string]*pb.DeploymentSpec{
		"2, 3 or 4":        {StateBits: 5},
		"kv int8":          {StateBits: 3, Kv: "int8"},
		"(split tensor)":   {StateBits: 3, Split: "tensor"},
		"(split sums)":     {StateBits: 3, Split: "sums"},
		"a recorded model": {StateBits: 3, Recorded: &pb.RecordedModel{}},
	} {
		if err := checkSpec(s); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: got %v, want %q", s, err, want)
		}
	}
}

func TestCacheEntriesAreSharedOnlyWithEqualStateBits(t *testing.T) {
	st := &store.State{Specs: map[string]store.Entry[*pb.DeploymentSpec]{"x": {Value: &pb.DeploymentSpec{Client: "c", Model: "m", StateBits: 3}}}}
	for _, bits := range []uint32{0, 3, 4} {
		a := &acquisition{st: st, want: &pb.DeploymentSpec{Model: "m", StateBits: bits}}
		if got := a.findShared() != nil; got != (bits == 3) {
			t.Errorf("%d bits share the entry with 3: %t", bits, got)
		}
	}
}
