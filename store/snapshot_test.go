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
	"time"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// A restored server has what lasts of the snapshot, and neither leases nor
// revisions or epochs that somebody has seen.
func TestRestoreRenews(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	s := b.coordinator(t)
	ctx := t.Context()
	if _, err := Put(ctx, s, SpecKey("d"), &distorchv1.DeploymentSpec{Name: "d"}); err != nil {
		t.Fatal(err)
	}
	if _, err := Put(ctx, s, PlanKey("d"), &distorchv1.Plan{Deployment: "d", Epoch: 3}); err != nil {
		t.Fatal(err)
	}
	if err := s.ClaimName(ctx, "pc1", "sha256:"+strings.Repeat("0", 64)); err != nil {
		t.Fatal(err)
	}
	if err := s.CreateToken(ctx, "open", [32]byte{1}, time.Hour, 1); err != nil {
		t.Fatal(err)
	}
	lead, err := s.Campaign(ctx, "gone", time.Hour)
	if err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(t.TempDir(), "snapshot")
	f, err := os.Create(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(s.Snapshot(ctx, f), f.Close()); err != nil {
		t.Fatal(err)
	}
	after, err := Put(ctx, s, SpecKey("later"), &distorchv1.DeploymentSpec{Name: "later"})
	if err != nil {
		t.Fatal(err)
	}
	lead.Resign(ctx)
	if err := errors.Join(s.Close(), b.etcd.Close()); err != nil {
		t.Fatal(err)
	}

	dir := b.config(true).Dir
	if err := RestoreOver(Revocations{}, dir, file, b.ca.Cluster(), nil); err == nil {
		t.Fatal("restored over a server's data")
	}
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	if err := RestoreOver(Revocations{}, dir, file, b.ca.Cluster(), nil); err != nil {
		t.Fatal(err)
	}
	b.etcd = b.start(t, true)
	s = b.coordinator(t)
	if err := s.Renew(ctx); err != nil {
		t.Fatal(err)
	}
	plan, err := Get(ctx, s, PlanKey("d"))
	if err != nil || plan.Value.Epoch < minSkippedRevisions || plan.Revision <= after {
		t.Errorf("plan %v of revision %d (%v), want an unused epoch and a revision after %d", plan.Value, plan.Revision, err, after)
	}
	if _, err := Get(ctx, s, SpecKey("later")); !errors.Is(err, ErrNotFound) {
		t.Errorf("a record from after the snapshot: %v", err)
	}
	if _, err := Get(ctx, s, nameKey("pc1")); err != nil {
		t.Error(err)
	}
	if _, err := Get(ctx, s, tokenKey("open")); !errors.Is(err, ErrNotFound) {
		t.Errorf("a token from before: %v", err)
	}
	if who, err := s.Leader(ctx); !errors.Is(err, ErrNotFound) {
		t.Errorf("%s leads (%v)", who, err)
	}
	// Who watched the old server, and saw more than the snapshot has, reads all anew.
	wctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	next, resets := after+1, 0
	for resets == 0 && wctx.Err() == nil {
		if _, err := s.followOnce(wctx, root, &next, func(c batch) error {
			if c.reset {
				resets++
				cancel()
			}
			return nil
		}); err == nil {
			t.Fatal("a watch ended without an error")
		}
	}
	if resets == 0 {
		t.Error("an old watch was not told to read anew")
	}
}

// What is no snapshot leaves nothing behind.
func TestRestoreRefusesOtherFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for name, content := range map[string]string{"empty": "", "text": "this is no database, although it is longer than a checksum"} {
		file, to := filepath.Join(dir, name), filepath.Join(dir, "etcd")
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := RestoreOver(Revocations{}, to, file, "c", nil); err == nil {
			t.Errorf("%s: restored", name)
		}
		if _, err := os.Stat(to); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s: left %s (%v)", name, to, err)
		}
	}
}
