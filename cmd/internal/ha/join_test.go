// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

func newCluster(t *testing.T) (identity.Dir, *identity.CA) {
	t.Helper()
	dir, err := identity.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	ca, err := dir.InitCluster(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return dir, ca
}

// A join that is cut off leaves no coordinator that begins a state of its own, and one that
// came to nothing keeps no other cluster's coordinators.
func TestOthersOfAJoin(t *testing.T) {
	dir, ca := newCluster(t)
	etcd := []string{"https://127.0.0.1:2"}
	if err := dir.SaveCluster(identity.Cluster{ID: ca.Cluster(), Etcd: etcd}); err != nil {
		t.Fatal(err)
	}
	if err := SavePeers(dir, identity.Cluster{ID: ca.Cluster(), Coordinators: []string{"127.0.0.1:1"}}); err != nil {
		t.Fatal(err)
	}
	if c, err := loadPeers(dir, ca.Cluster()); err != nil || len(c.Coordinators) != 1 || !slices.Equal(c.Etcd, etcd) {
		t.Errorf("%+v, %v", c, err)
	}
	if c, err := loadPeers(dir, "another"); err != nil || len(c.Coordinators) != 0 {
		t.Errorf("of another cluster: %+v, %v", c, err)
	}
}
