// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobs

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/farm/blobstore"
)

// fakeBucket is a folder that acts as a shared store and refuses one key.
type fakeBucket struct {
	blobstore.Store
	refused string
}

func (fakeBucket) IsShared() bool { return true }

func (b fakeBucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if key == b.refused {
		return blobstore.ErrUnreachable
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

	if err := Migrate(ctx, dir, fakeBucket{bucket.Store, "history/h"}, log); !errors.Is(err, blobstore.ErrUnreachable) || IsMigrated(dir) {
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
