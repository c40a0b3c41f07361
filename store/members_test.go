// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	etcderrors "go.etcd.io/etcd/server/v3/etcdserver/errors"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/distorch/distorch/internal/base/backoff"
)

// Two that vote are worse than one: votes come in pairs.
func TestMayVote(t *testing.T) {
	t.Parallel()
	member := func(id uint64, votes bool) Member { return Member{ID: id, Name: "m", Votes: votes} }
	lives := func(Member) bool { return true }
	for name, c := range map[string]struct {
		all     []Member
		answers func(Member) bool
		want    bool
	}{
		"the second of two":              {[]Member{member(1, true), member(9, false)}, lives, false},
		"two new ones beside one":        {[]Member{member(1, true), member(9, false), member(3, false)}, lives, true},
		"the other new one is away":      {[]Member{member(1, true), member(9, false), member(3, false)}, func(Member) bool { return false }, false},
		"the other one has not started":  {[]Member{member(1, true), member(9, false), {ID: 3}}, lives, false},
		"beside two that are left":       {[]Member{member(1, true), member(2, true), member(9, false)}, lives, true},
		"the fourth waits for the fifth": {[]Member{member(1, true), member(2, true), member(3, true), member(9, false)}, lives, false},
	} {
		if got := mayVote(c.all, 9, c.answers); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}

// Without most of the members a change waits for an answer that never comes.
func TestChangeEnds(t *testing.T) {
	t.Parallel()
	unheard := func(ctx context.Context, _ uint64) ([]*membership.Member, error) {
		<-ctx.Done()
		return nil, etcderrors.ErrTimeoutDueToConnectionLost
	}
	synctest.Test(t, func(t *testing.T) {
		if err := change(t.Context(), unheard, 1); !errors.Is(err, ErrUnavailable) {
			t.Errorf("got %v, want one that says that most are away", err)
		}
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		if err := change(gone, unheard, 1); errors.Is(err, ErrUnavailable) {
			t.Errorf("a caller that has gone hears of the members: %v", err)
		}
	})
}

// pollInterval keeps retries from taking the CPU that the members need.
const pollInterval = 20 * time.Millisecond

// insist has the members changed once etcd has seen the others for a while, and the machine
// has time for it.
func insist(ctx context.Context, change func() error) error {
	for {
		err := change()
		if !errors.Is(err, ErrMemberAway) && !errors.Is(err, ErrUnavailable) || !backoff.Sleep(ctx, pollInterval) {
			return err
		}
	}
}

// joined starts a member that the first one takes in.
func (b *bench) joined(t *testing.T, name, data string, by *Embedded) *Embedded {
	t.Helper()
	cfg := b.config(true)
	cfg.Dir, cfg.Name, cfg.PeerAddress = data, name, "127.0.0.1:0"
	cfg.Join = func(ctx context.Context, name, url string) (all []Member, err error) {
		err = insist(ctx, func() error {
			all, err = by.Admit(ctx, name, url)
			return err
		})
		return all, err
	}
	e, err := StartEmbedded(t.Context(), cfg)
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

// at is a coordinator's store that asks one member alone.
func (b *bench) at(t *testing.T, e *Embedded) *Store {
	t.Helper()
	asked := b.etcd
	b.etcd = e
	defer func() { b.etcd = asked }()
	return b.coordinator(t)
}

func (b *bench) vote(t *testing.T, all ...*Embedded) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for left := all; len(left) > 0; {
		has, err := left[0].Vote(ctx)
		if ctx.Err() != nil {
			t.Fatalf("no vote for %v: %v", left[0].Member(), err)
		}
		if has {
			left = left[1:]
			continue
		}
		left = append(left[1:], left[0])
		backoff.Sleep(ctx, pollInterval)
	}
}

// Three keep the state together: one may go, and come back without its data.
func TestMembers(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	first := b.etcd
	dir := t.TempDir()
	second := b.joined(t, "second", filepath.Join(dir, "2"), first)
	if has, err := second.Vote(t.Context()); has || err != nil {
		t.Fatalf("the second of two votes: %v, %v", has, err)
	}
	third := b.joined(t, "third", filepath.Join(dir, "3"), first)
	b.vote(t, second, third)
	if all := third.Members(); len(all) != 3 {
		t.Fatalf("members: %v", all)
	}
	st := b.at(t, second)
	if _, err := Put(t.Context(), st, nameKey("x"), wrapperspb.String("1")); err != nil {
		t.Fatal(err)
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	deadline := time.Now().Add(patience)
	for {
		_, err := Put(t.Context(), st, nameKey("x"), wrapperspb.String("2"))
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("nothing can be written without the first:", err)
		}
	}
	if err := insist(t.Context(), func() error { return second.Remove(t.Context(), first.Member().ID) }); err != nil {
		t.Fatal(err)
	}
	fourth := b.joined(t, "fourth", filepath.Join(dir, "4"), second)
	b.vote(t, fourth)
	st4 := b.at(t, fourth)
	if e, err := Get(t.Context(), st4, nameKey("x")); err != nil || e.Value.GetValue() != "2" {
		t.Fatalf("the new member has %v, %v", e.Value, err)
	}
}

// A power cut may damage the databases of all at once: each makes its own again from its
// log, as none has others to read from.
func TestAllDamaged(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	dir := t.TempDir()
	all := []*Embedded{b.etcd, b.joined(t, "second", filepath.Join(dir, "2"), b.etcd), b.joined(t, "third", filepath.Join(dir, "3"), b.etcd)}
	b.vote(t, all[1], all[2])
	if _, err := Put(t.Context(), b.at(t, all[2]), nameKey("x"), wrapperspb.String("1")); err != nil {
		t.Fatal(err)
	}
	var again []EmbeddedConfig
	for _, e := range all {
		cfg := e.cfg
		cfg.PeerAddress = strings.TrimPrefix(e.Member().Peers[0], "https://")
		cfg.Join = func(context.Context, string, string) ([]Member, error) {
			return nil, errors.New("the others wait as well")
		}
		again = append(again, cfg)
	}
	for i, e := range all {
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
		if err := os.Truncate(filepath.Join(again[i].Dir, "member", "snap", "db"), 8192); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var starting errgroup.Group
	for i, cfg := range again {
		starting.Go(func() (err error) {
			all[i], err = StartEmbedded(ctx, cfg)
			return err
		})
	}
	if err := starting.Wait(); err != nil {
		t.Error(err)
	}
	for _, e := range all {
		if e != nil {
			t.Cleanup(func() {
				if err := e.Close(); err != nil {
					t.Error(err)
				}
			})
		}
	}
	if t.Failed() {
		return
	}
	if e, err := Get(t.Context(), b.at(t, all[1]), nameKey("x")); err != nil || e.Value.GetValue() != "1" {
		t.Errorf("got %v, %v", e.Value, err)
	}
}

// A member that joins after many writes receives a snapshot, which replaces its open database.
func TestLateMemberJoinsFromSnapshot(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	write := func() error {
		_, err := b.etcd.etcd.Server.Put(t.Context(), &etcdserverpb.PutRequest{Key: []byte("key")})
		return err
	}
	var writers errgroup.Group
	writers.SetLimit(100)
	for range etcdserver.DefaultSnapshotCatchUpEntries + 500 {
		writers.Go(write)
	}
	if err := writers.Wait(); err != nil {
		t.Fatal(err)
	}
	want := b.etcd.etcd.Server.KV().Rev()
	// After a snapshot, etcd refuses its own proposals until it has applied one more entry.
	writers.Go(func() error {
		for backoff.Sleep(t.Context(), 10*pollInterval) {
			write()
		}
		return nil
	})
	t.Cleanup(func() { writers.Wait() })
	dir := filepath.Join(t.TempDir(), "[late]") // not a pattern
	late := b.joined(t, "late", dir, b.etcd)
	if got := late.etcd.Server.KV().Rev(); got < want {
		t.Errorf("the new member has revision %d, want at least %d", got, want)
	}
	if !hasMemberLog(dir) {
		t.Errorf("found no write-ahead log in %s", dir)
	}
}
