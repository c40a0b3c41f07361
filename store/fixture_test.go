// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/network"
	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

func TestMain(m *testing.M) {
	wal.SegmentSizeBytes = 4 << 20 // etcd preallocates two segments of 64 MB, which tests copy and read
	goleak.VerifyTestMain(m)
}

// patience is how long a test waits for what must happen.
const patience = 30 * time.Second

// bench is a cluster of one etcd with its identities.
type bench struct {
	dir  identity.Dir
	ca   *identity.CA
	etcd *Embedded
	// of an etcd that is not distorch's own; nil: it is
	gate    *Gate
	prefix  string
	virtual network.Network // nil: real sockets
}

// simulate runs a test in parallel with others, in virtual time and on an in-memory network.
// Several members cannot run there, because they dial each other on real sockets.
func simulate(t *testing.T, test func(t *testing.T, b *bench)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, newBenchOn(t, new(memnet.Network))) })
}

// on returns a context that selects the bench's network.
func (b *bench) on(ctx context.Context) context.Context { return network.With(ctx, b.virtual) }

func newBench(t *testing.T) *bench {
	t.Helper()
	return newBenchOn(t, nil)
}

func newBenchOn(t *testing.T, virtual network.Network) *bench {
	t.Helper()
	dir, err := identity.OpenDir(filepath.Join(t.TempDir(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	ca, err := dir.InitCluster(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := dir.Ensure(ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: "etcd"}, time.Now()); err != nil {
		t.Fatal(err)
	}
	b := &bench{dir: dir, ca: ca, virtual: virtual}
	b.etcd = b.start(t, true)
	return b
}

func (b *bench) config(volatile bool) EmbeddedConfig {
	return EmbeddedConfig{
		Dir: filepath.Join(b.dir.Path(), "etcd"), Address: "127.0.0.1:0", PeerAddress: "127.0.0.1:0", Cluster: b.ca.Cluster(),
		CertFile: b.dir.CertFile(identity.SlotEtcd), KeyFile: b.dir.KeyFile(identity.SlotEtcd), CAFile: b.dir.CAFile(),
		Volatile: volatile,
	}
}

func (b *bench) start(t *testing.T, volatile bool) *Embedded {
	t.Helper()
	e, err := StartEmbedded(b.on(t.Context()), b.config(volatile))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return e
}

func (b *bench) credentials(t *testing.T, role identity.Role, name string) *identity.Credentials {
	t.Helper()
	c, err := b.ca.Issue(identity.Subject{Role: role, Name: name}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func (b *bench) dial(ctx context.Context, c *identity.Credentials) (*Store, error) {
	endpoints, prefix := b.etcd.Endpoints(), b.prefix
	if b.gate != nil && c.Self().Role != identity.RoleCoordinator {
		endpoints, prefix = []string{"https://" + b.gate.Address()}, ""
	}
	return Open(b.on(ctx), Config{
		Endpoints: endpoints, Prefix: prefix,
		TLS: c.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
}

func (b *bench) open(t *testing.T, c *identity.Credentials) *Store {
	t.Helper()
	s, err := b.dial(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

func (b *bench) coordinator(t *testing.T) *Store {
	t.Helper()
	return b.open(t, b.credentials(t, identity.RoleCoordinator, "c"))
}

// agent is admitted: it holds its name.
func (b *bench) agent(t *testing.T, name string) (*Store, string) {
	t.Helper()
	c := b.credentials(t, identity.RoleAgent, name)
	if err := b.coordinator(t).ClaimName(t.Context(), name, c.Self().KeyHash); err != nil {
		t.Fatal(err)
	}
	return b.open(t, c), c.Self().ID
}

func node(id, address string) *distorchv1.NodeRecord {
	return &distorchv1.NodeRecord{Id: id, Address: address}
}

// until waits for a change that satisfies done.
func until[T proto.Message](t *testing.T, s *Store, p Prefix[T], done func(map[string]T) bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	found := errors.New("found")
	have := map[string]T{}
	err := Watch(ctx, s, p, func(c Change[T]) error {
		if c.Reset {
			clear(have)
		}
		for _, k := range c.Deleted {
			delete(have, k)
		}
		for _, e := range c.Entries {
			have[e.Key] = e.Value
		}
		if done(have) {
			return found
		}
		return nil
	})
	if !errors.Is(err, found) {
		t.Fatalf("waited for %s in vain: have %v, error %v", p, have, err)
	}
}
