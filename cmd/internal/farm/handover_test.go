// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestHandOverQueue(t *testing.T) {
	ctx, log := t.Context(), slog.New(slog.DiscardHandler)
	withID := func(id string) blobstore.Store {
		s, err := blobstore.OpenFolder(t.TempDir())
		if err == nil && id != "" {
			err = blobstore.PutBytes(ctx, s, queueIDKey, []byte(id))
		}
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	owner, other, bucket, inUse := withID("a"), withID(""), withID(""), []string{"a"}
	if err := handOverQueue(ctx, other, bucket, nil, log); err != nil {
		t.Errorf("a cluster without a queue: %v", err)
	}
	if err := handOverQueue(ctx, other, bucket, inUse, log); err == nil || !strings.Contains(err.Error(), "comfy.s3") {
		t.Errorf("a coordinator without the folder did not wait: %v", err)
	}
	for _, folder := range []blobstore.Store{owner, other, withID("b")} {
		if err := handOverQueue(ctx, folder, bucket, []string{"a", "b"}, log); err != nil {
			t.Fatal(err)
		}
		if id, _ := readQueueID(ctx, bucket); id != "a" {
			t.Errorf("the bucket has queue %q", id)
		}
	}
	if err := handOverQueue(ctx, owner, withID(""), inUse, log); err == nil {
		t.Error("a second bucket got the queue without its blobs")
	}
}

func TestDamagedQueueIDIsRefused(t *testing.T) {
	ctx, folder := t.Context(), blobstore.NewMemory()
	id, _ := queueID(ctx, folder, "seed")
	blobstore.PutBytes(ctx, folder, queueIDKey, []byte("x"+id[1:]))
	if _, err := queueID(ctx, folder, "seed"); err == nil || !strings.Contains(err.Error(), "write "+id) {
		t.Fatalf("a damaged id: %v", err)
	}
	blobstore.PutBytes(ctx, folder, queueIDKey, []byte(id+"\n"))
	blobstore.PutBytes(ctx, folder, queueIDCopyKey, []byte("damaged"))
	if got, err := queueID(ctx, folder, "seed"); got != id || err != nil {
		t.Fatalf("a damaged copy: %q, %v", got, err)
	}
	if err := handOverQueue(ctx, folder, blobstore.NewMemory(), []string{id}, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	if got, err := queueID(ctx, folder, "seed"); got == id || err != nil {
		t.Errorf("the folder after a handover: %q, %v", got, err)
	}
}
