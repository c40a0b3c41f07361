// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// TestDamage: etcd's files are damaged in ways that disks have. What the log still
// holds is there again; the rest is said at once.
func TestDamage(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	if _, err := Create(t.Context(), b.coordinator(t), SpecKey("demo"), &distorchv1.DeploymentSpec{Name: "demo"}); err != nil {
		t.Fatal(err)
	}
	if err := b.etcd.Close(); err != nil {
		t.Fatal(err)
	}
	whole := b.config(true).Dir
	change := func(t *testing.T, path string, f func([]byte) []byte) {
		t.Helper()
		raw, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(path, f(raw), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	noise := func(raw []byte) { copy(raw, bytes.Repeat([]byte{0xaa}, len(raw))) }
	for _, tc := range []struct {
		name   string
		damage func(t *testing.T, db, log string)
		lost   bool
	}{
		{"nothing", func(*testing.T, string, string) {}, false},
		{"the database's first pages", func(t *testing.T, db, _ string) {
			change(t, db, func(raw []byte) []byte { noise(raw[:8192]); return raw })
		}, false},
		{"the database cut off", func(t *testing.T, db, _ string) {
			change(t, db, func(raw []byte) []byte { return raw[:8192] })
		}, false},
		{"the database, and the log begins later", func(t *testing.T, db, _ string) {
			change(t, db, func(raw []byte) []byte { noise(raw[:8192]); return raw })
			if err := os.WriteFile(filepath.Join(filepath.Dir(db), "1-1.snap"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}, true},
		{"no log", func(t *testing.T, _, log string) {
			if err := os.Remove(log); err != nil {
				t.Fatal(err)
			}
		}, true},
		{"the beginning of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte { noise(raw[:8192]); return raw })
		}, true},
		{"the database and the beginning of the log", func(t *testing.T, db, log string) {
			for _, path := range []string{db, log} {
				change(t, path, func(raw []byte) []byte { noise(raw[:8192]); return raw })
			}
		}, true},
		{"the middle of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte {
				end := len(bytes.TrimRight(raw, "\x00"))
				noise(raw[end/2 : end/2+40])
				return raw
			})
		}, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cfg := b.config(true)
			cfg.Dir = filepath.Join(t.TempDir(), "etcd")
			if err := os.CopyFS(cfg.Dir, os.DirFS(whole)); err != nil {
				t.Fatal(err)
			}
			member := filepath.Join(cfg.Dir, "member")
			tc.damage(t, filepath.Join(member, "snap", "db"), filepath.Join(member, "wal", firstLog))
			e, err := StartEmbedded(t.Context(), cfg)
			if _, lost := errors.AsType[*DamagedError](err); lost != tc.lost || err != nil && !lost {
				t.Fatalf("got %v", err)
			}
			if err != nil {
				return
			}
			b.etcd = e
			if _, err := Get(t.Context(), b.coordinator(t), SpecKey("demo")); err != nil {
				t.Error(err)
			}
			if err := e.Close(); err != nil {
				t.Error(err)
			}
		})
	}
}
