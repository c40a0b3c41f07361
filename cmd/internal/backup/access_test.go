// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func TestRestoreKeepsRevocations(t *testing.T) {
	ctx, dir := t.Context(), coordinator(t)
	ca, err := dir.CA()
	if err != nil {
		t.Fatal(err)
	}
	nodes := map[string]identity.Peer{}
	for _, name := range []string{"den", "sold", "returned"} {
		creds, err := ca.Issue(identity.Subject{Role: identity.RoleAgent, Name: name}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		nodes[name] = creds.Self()
	}
	join := func(st *store.Store, name string) error { return st.ClaimName(ctx, name, nodes[name].KeyHash) }
	grant := func(st *store.Store, name, secret string) error {
		_, err := store.Put(ctx, st, store.ClientKey(name), &pb.ClientRecord{Name: name, SecretHash: []byte(secret)})
		return err
	}
	// backUpAfter changes the state and returns a backup of the result.
	backUpAfter := func(change func(*store.Store) error) []byte {
		t.Helper()
		var file bytes.Buffer
		changeState(t, dir, change)
		if _, err := Write(ctx, dir, "v1", time.Now(), &file, quiet); err != nil {
			t.Fatal(err)
		}
		return file.Bytes()
	}
	check := func(what string, file []byte, want Access) {
		t.Helper()
		s, err := Stage(ctx, bytes.NewReader(file), dir, quiet)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, s.Access); diff != "" {
			t.Errorf("%s (-want +got):\n%s", what, diff)
		}
		if err := s.Discard(); err != nil {
			t.Fatal(err)
		}
	}
	older := backUpAfter(func(st *store.Store) error {
		return errors.Join(join(st, "den"), join(st, "sold"), join(st, "returned"), grant(st, "studio", "1"), grant(st, "former", "2"), grant(st, "leaked", "3"))
	})
	backUpAfter(func(st *store.Store) error {
		return errors.Join(st.RemoveNode(ctx, "sold"), st.RemoveNode(ctx, "returned"), join(st, "returned"),
			store.Delete(ctx, st, store.ClientKey("former"), 0), grant(st, "leaked", "4"))
	})
	check("an older backup", older, Access{
		Nodes: []string{"den", "returned"}, Clients: []string{"studio"},
		RemovedNodes: []string{"sold"}, RevokedClients: []string{"former", "leaked"}, Compared: true,
	})

	writeFiles(t, dir, map[string]string{OthersFile: "{}"})
	check("one of several coordinators", older, Access{
		Nodes: []string{"den", "returned"}, SuspendedClients: []string{"studio"},
		RemovedNodes: []string{"sold"}, RevokedClients: []string{"former", "leaked"},
	})
	if err := os.Remove(filepath.Join(dir.Path(), OthersFile)); err != nil {
		t.Fatal(err)
	}

	db := filepath.Join(dir.Path(), etcdDir, "member", "snap", "db")
	stale, err := os.ReadFile(db)
	if err != nil {
		t.Fatal(err)
	}
	newer := backUpAfter(func(st *store.Store) error { return errors.Join(join(st, "sold"), grant(st, "later", "5")) })
	if err := os.WriteFile(db, stale, 0o600); err != nil {
		t.Fatal(err)
	}
	check("a backup that is newer than the directory", newer, Access{
		Nodes: []string{"den", "returned", "sold"}, SuspendedClients: []string{"later", "leaked", "studio"},
	})

	if err := errors.Join(os.WriteFile(db, []byte("damaged"), 0o600), dir.SaveRefused([]string{nodes["sold"].ID})); err != nil {
		t.Fatal(err)
	}
	check("a damaged state", older, Access{
		Nodes: []string{"den", "returned"}, SuspendedClients: []string{"former", "leaked", "studio"}, RemovedNodes: []string{"sold"},
	})
}

// changeState runs a stopped directory's etcd for one change.
func changeState(t *testing.T, dir identity.Dir, change func(*store.Store) error) {
	t.Helper()
	cluster, err := dir.Cluster()
	if err == nil {
		err = withEtcd(t.Context(), dir, cluster.ID, quiet, func(endpoints []string) error {
			st, err := open(t.Context(), dir, endpoints, quiet)
			if err != nil {
				return err
			}
			return errors.Join(change(st), st.Close())
		})
	}
	if err != nil {
		t.Fatal(err)
	}
}

func TestTokensStaySuspendedUntilTheyAreResumed(t *testing.T) {
	ctx, lost := t.Context(), coordinator(t)
	put := func(st *store.Store, name string, isSession bool) error {
		_, err := store.Put(ctx, st, store.ClientKey(name), &pb.ClientRecord{Name: name, SecretHash: []byte(name), Session: isSession})
		return err
	}
	changeState(t, lost, func(st *store.Store) error {
		_, err := store.Put(ctx, st, store.CodeKey("link"), &pb.ClientRecord{Name: "page-2", Session: true})
		return errors.Join(err, put(st, "guest", false), put(st, "studio", false), put(st, "page-1", true))
	})
	var file bytes.Buffer
	if _, err := Write(ctx, lost, "v1", time.Now(), &file, quiet); err != nil {
		t.Fatal(err)
	}
	dir, err := identity.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	restore := func(where string, want Access) {
		t.Helper()
		s, err := Stage(ctx, bytes.NewReader(file.Bytes()), dir, quiet)
		if err == nil {
			_, err = s.Adopt(dir, time.Now())
		}
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, s.Access, cmpopts.EquateEmpty()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", where, diff)
		}
	}
	restore("into an empty directory", Access{SuspendedClients: []string{"guest", "studio"}})
	changeState(t, dir, func(st *store.Store) error {
		if _, err := store.Get(ctx, st, store.CodeKey("link")); !errors.Is(err, store.ErrNotFound) {
			t.Errorf("a one-time link after the restore: %v, want none", err)
		}
		return put(st, "studio", false) // resumed
	})
	restore("again in place", Access{Clients: []string{"studio"}, SuspendedClients: []string{"guest"}, RevokedClients: []string{"page-1"}, Compared: true})
}
