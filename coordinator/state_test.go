// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestListsFollowReads lists the models of a coordinator whose watch lags behind the store.
func TestListsFollowReads(t *testing.T) { simulate(t, testListsFollowReads) }

func testListsFollowReads(t *testing.T) {
	c := newCluster(t)
	co := c.new("one:1") // it does not run, so only the test advances its follower
	follow := func() {
		st, err := c.store.ReadState(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		co.state.Set(st)
	}
	follow()
	put(c, store.ModelKey("m1"), modelRecord("m1", "one.safetensors", tiny, tensor.F32))
	if _, err := co.FileByID(c.as(identity.RoleOperator), "m1"); err != nil {
		t.Fatal(err)
	}
	if got := co.ModelFiles(); len(got) != 1 {
		t.Errorf("after a lookup of m1, the list has %v", got)
	}
	put(c, store.ModelKey("m2"), modelRecord("m2", "two.safetensors", tiny, tensor.F32))
	follow()
	if got := co.ModelFiles(); len(got) != 2 {
		t.Errorf("after the watch has seen m2, the list has %v", got)
	}
}
