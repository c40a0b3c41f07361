// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"path/filepath"
	"testing"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

// TestSuccession: a process leads at once after one that crashed, and never in the
// place of one that lives. The leases live far longer than the test waits.
func TestSuccession(t *testing.T) { simulate(t, testSuccession) }

func testSuccession(t *testing.T, b *bench) {
	c := b.credentials(t, identity.RoleCoordinator, "c")
	file := filepath.Join(t.TempDir(), "leading")
	open := func() *Store {
		s, err := Open(b.on(t.Context()), Config{
			Endpoints: b.etcd.Endpoints(), LeaseFile: file,
			TLS: c.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
		})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	leads := func(s *Store, within time.Duration) bool {
		ctx, cancel := context.WithTimeout(t.Context(), within)
		defer cancel()
		_, err := s.Campaign(ctx, "one:1", time.Hour)
		return err == nil
	}
	crash := func(s *Store) { // nothing is resigned
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}
	for process := range 3 {
		s := open()
		if !leads(s, patience) {
			t.Fatalf("process %d waits for the lease of the one before", process)
		}
		beside := open()
		if leads(beside, time.Second) {
			t.Error("a second process took the place of one that lives")
		}
		crash(beside)
		crash(s)
	}
}
