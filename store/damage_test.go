// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"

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
	// etcd preallocates 64 MB of zeros, which every case would copy.
	if err := os.Truncate(filepath.Join(whole, "member", "wal", firstLog), 1<<20); err != nil {
		t.Fatal(err)
	}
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
		{"a record in the middle of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte { noise(middleRecord(raw)[8:16]); return raw })
		}, true},
		{"a length in the middle of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte { noise(middleRecord(raw)[:8]); return raw })
		}, true},
		{"zeros in the middle of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte { clear(middleRecord(raw)[:40]); return raw })
		}, true},
		{"the second half of the log", func(t *testing.T, _, log string) {
			change(t, log, func(raw []byte) []byte { clear(middleRecord(raw)); return raw })
		}, true},
		{"the database and a length in the log", func(t *testing.T, db, log string) {
			change(t, db, func(raw []byte) []byte { noise(raw[:8192]); return raw })
			change(t, log, func(raw []byte) []byte { noise(middleRecord(raw)[:8]); return raw })
		}, true},
		{"an empty database and zeros in the log", func(t *testing.T, db, log string) {
			change(t, db, func([]byte) []byte { return nil })
			change(t, log, func(raw []byte) []byte { clear(middleRecord(raw)[:40]); return raw })
		}, true},
		{"an interrupted write", func(t *testing.T, _, log string) { change(t, log, appendPartialRecord) }, false},
		{"the database and an interrupted write", func(t *testing.T, db, log string) {
			change(t, db, func(raw []byte) []byte { noise(raw[:8192]); return raw })
			change(t, log, appendPartialRecord)
		}, false},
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
			if err == nil {
				defer func() {
					if err := e.Close(); err != nil {
						t.Error(err)
					}
				}()
			}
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
		})
	}
}

func TestDatabaseOfFollowerMayBeAheadOfItsLog(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	if err := b.etcd.Close(); err != nil {
		t.Fatal(err)
	}
	dir := b.config(true).Dir
	put := func(bucket, key string, value []byte) {
		db, err := bbolt.Open(filepath.Join(dir, "member", "snap", "db"), 0o600, nil)
		if err != nil {
			t.Fatal(err)
		}
		err = db.Update(func(tx *bbolt.Tx) error { return tx.Bucket([]byte(bucket)).Put([]byte(key), value) })
		if err := errors.Join(err, db.Close()); err != nil {
			t.Fatal(err)
		}
	}
	put("meta", "consistent_index", binary.BigEndian.AppendUint64(nil, 1000))
	if err := checkIntegrity(dir); !errors.Is(err, errLogDamaged) {
		t.Errorf("the only member: got %v", err)
	}
	put("members", "2", []byte("{}"))
	if err := checkIntegrity(dir); err != nil {
		t.Errorf("one of two members: got %v", err)
	}
}

// recordOffsets returns where each record of a write-ahead log starts, and then where the last one ends.
func recordOffsets(log []byte) []int {
	offsets := []int{0}
	for at := 0; ; {
		length := int(binary.LittleEndian.Uint32(log[at:]))
		if length == 0 {
			return offsets
		}
		at += 8 + (length+7)&^7
		offsets = append(offsets, at)
	}
}

// middleRecord returns the log from the length field of its middle record on.
func middleRecord(log []byte) []byte {
	offsets := recordOffsets(log)
	return log[offsets[len(offsets)/2]:]
}

// appendPartialRecord writes the first 100 bytes of a record of 2,000, as a power cut leaves it.
func appendPartialRecord(log []byte) []byte {
	offsets := recordOffsets(log)
	end := log[offsets[len(offsets)-1]:]
	binary.LittleEndian.PutUint64(end, 2000)
	copy(end[8:], bytes.Repeat([]byte{0xaa}, 100))
	return log
}
