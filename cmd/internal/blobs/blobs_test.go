// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobs

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// fakeBucket is a folder that acts as a shared store and refuses one key.
type fakeBucket struct {
	blobstore.Store
	refused string
	refusal error
}

func (fakeBucket) IsShared() bool { return true }

func (b fakeBucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if key == b.refused {
		return b.refusal
	}
	return b.Store.Put(ctx, key, r, size)
}

func TestMigrate(t *testing.T) {
	ctx, dir, log := t.Context(), t.TempDir(), slog.New(slog.DiscardHandler)
	fill := func(dir, content string, keys ...string) blobstore.Store {
		s, err := Open(config.S3{}, dir, "cluster")
		for _, key := range keys {
			err = errors.Join(err, blobstore.PutBytes(ctx, s, key, []byte(content)))
		}
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	folder := fill(dir, "local", "files/output/a.png", "files/input/both.png", "user/workflows/w.json", "history/h", "connection", "queue/id")
	bucket := fakeBucket{Store: fill(t.TempDir(), "shared", "files/input/both.png")}
	require := func(want map[string]string) {
		t.Helper()
		for key, content := range want {
			if got, _ := blobstore.GetBytes(ctx, bucket, key); string(got) != content {
				t.Errorf("%s has %q, want %q", key, got, content)
			}
		}
	}

	if err := Migrate(ctx, dir, fakeBucket{bucket.Store, "history/h", blobstore.ErrUnreachable}, log); !errors.Is(err, blobstore.ErrUnreachable) || IsMigrated(dir) {
		t.Fatalf("an interrupted migration: %v", err)
	}
	if err := Migrate(ctx, dir, bucket, log); err != nil {
		t.Fatal(err)
	}
	require(map[string]string{"files/output/a.png": "local", "files/input/both.png": "shared", "user/workflows/w.json": "local", "history/h": "local", "connection": "", "queue/id": ""})

	if err := errors.Join(bucket.Delete(ctx, "history/h"), Migrate(ctx, dir, bucket, log)); err != nil {
		t.Fatal(err)
	}
	require(map[string]string{"history/h": ""}) // a restart does not bring deleted blobs back
	if err := Migrate(ctx, dir, folder, log); err != nil || IsMigrated(dir) {
		t.Errorf("after a return to the folder: %v", err)
	}
}

func TestMigrateContinuesAfterBadBlobs(t *testing.T) {
	ctx, dir, digest := t.Context(), t.TempDir(), sha256.Sum256([]byte("right"))
	record := string(blobcheck.Seal(fmt.Appendf(nil, `{"sha256":"%x"}`, digest)))
	folder, err := blobstore.OpenFolder(dir)
	for key, content := range map[string]string{
		"files/input/good": "right", "files/input/damaged": "wrong", "files/input/owned": "right", "user/good": "right", "user/damaged": "wrong",
		"files/records/input/good": record, "files/records/input/damaged": record, "files/records/input/owned": record,
	} {
		err = errors.Join(err, blobstore.PutBytes(ctx, folder, key, []byte(content)))
	}
	for _, name := range []string{"good", "damaged"} {
		info, _ := os.Stat(filepath.Join(dir, "user", name))
		err = errors.Join(err, blobcheck.Checksums{Blobs: folder, Prefix: blobcheck.ChecksumPrefix}.Record(ctx, name, info.ModTime().UnixNano(), digest[:]))
	}
	var log bytes.Buffer
	bucket := fakeBucket{blobstore.NewMemory(), "files/records/input/owned", errors.New("500 InternalError")}
	if err := errors.Join(err, Migrate(ctx, dir, bucket, slog.New(slog.NewTextHandler(&log, nil)))); err != nil || !IsMigrated(dir) {
		t.Fatal(err)
	}
	for key, want := range map[string]error{
		"files/input/good": nil, "user/good": nil, "files/evicted/input/owned": nil,
		"files/input/damaged": blobstore.ErrDamaged, "user/damaged": blobstore.ErrNotFound, "files/input/owned": blobstore.ErrNotFound,
	} {
		if err := blobcheck.Verify(ctx, bucket, key); !errors.Is(err, want) || strings.Contains(log.String(), key) != (want != nil) {
			t.Errorf("%s: %v, want %v; log: %s", key, err, want, &log)
		}
	}
}
