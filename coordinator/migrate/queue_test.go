// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store/records"
)

// fullDisk holds a queue's records and blobs, and refuses all writes after the allowed ones.
type fullDisk struct {
	records.Memory
	allowed atomic.Int64
}

func (d *fullDisk) Commit(ctx context.Context, changes []records.Change) error {
	if d.allowed.Add(-1) < 0 {
		return syscall.ENOSPC
	}
	return d.Memory.Commit(ctx, changes)
}

type fullDiskBlobs struct {
	blobstore.Store
	disk *fullDisk
}

func (b fullDiskBlobs) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if b.disk.allowed.Add(-1) < 0 {
		return syscall.ENOSPC
	}
	return b.Store.Put(ctx, key, r, size)
}

// blobMark starts the names of blobs in the contents of a queue. The other names are those of records.
const blobMark = "blob "

func storeContents(t *testing.T, q Queue, contents map[string]string) {
	t.Helper()
	for name, value := range contents {
		if key, isBlob := strings.CutPrefix(name, blobMark); isBlob {
			must(t, blobstore.PutBytes(t.Context(), q.Blobs, key, []byte(value)))
		} else {
			must(t, q.put(t.Context(), key, []byte(value)))
		}
	}
}

func newQueue(t *testing.T, contents map[string]string) (Queue, *fullDisk) {
	t.Helper()
	disk := &fullDisk{}
	disk.allowed.Store(1000)
	q := Queue{Records: disk, Blobs: fullDiskBlobs{blobstore.NewMemory(), disk}}
	storeContents(t, q, contents)
	return q, disk
}

func requireContents(t *testing.T, when string, q Queue, want map[string]string) {
	t.Helper()
	got := map[string]string{}
	must(t, q.Records.List(t.Context(), "", func(key string, value []byte) error {
		got[key] = string(value)
		return nil
	}))
	must(t, q.Blobs.List(t.Context(), "", func(info blobstore.Info) error {
		blob, err := blobstore.GetBytes(t.Context(), q.Blobs, info.Key)
		got[blobMark+info.Key] = string(blob)
		return err
	}))
	if diff := cmp.Diff(want, got); diff != "" {
		t.Fatalf("%s (-want +got):\n%s", when, diff)
	}
}

func outputKey(node string) string {
	return fmt.Sprintf("outputs/000000000007/%.8x", sha256.Sum256([]byte(node)))
}

// oldQueue returns the contents of a queue with every old form, and the contents after its conversion.
func oldQueue() (old, converted map[string]string) {
	const result = `{"prompt_id":"p","seconds":1.5,"files":[{"node":"9","filename":"a.png","subfolder":"","type":"output"}]}`
	sealed := func(key, object string) string { return string(blobcheck.EmbedDigest(key, []byte(object))) }
	old = map[string]string{
		"prompts/000000000007":          `{"id":"p","number":1e999,"told":{"a":{"node":"a","n":1},"b":{"node":"b","n":1}},"size":3}`,
		"prompts/000000000008":          `{"id":"damaged","told":{`,
		outputKey("a"):                  `{"prompt":"ended","executed":{}}`,
		outputKey("b"):                  `{"prompt":"p","executed":{"node":"b","n":2}}`,
		"batches/old":                   `{"id":"old","ended":"2026-05-01T00:00:00Z"}`,
		"batches/old.0":                 "\x01\x02",
		"blob batches/old/definition":   `{}`,
		"blob batches/old/0.done":       result,
		"blob batches/old/1.failed":     `{}`,
		"blob batches/old/2.done":       result[:30],
		"blob batches/old/3.done":       strings.Replace(sealed("batches/old/3.done", result), "sha256", "sha257", 1),
		"blob batches/old/4.done":       sealed("batches/old/4.done", result),
		"batches/mixed":                 `{"id":"mixed","definition_sha256":"00","ended":"2026-05-01T00:00:00Z"}`,
		"blob batches/mixed/0.done":     result,
		"batches/lost":                  `{"id":"lost"}`,
		"blob user/comfy.settings.json": `{"z": NaN, "distorch.connection": "SECRET", "a": "\u00e9"}`,
	}
	converted = maps.Clone(old)
	maps.Copy(converted, map[string]string{
		"prompts/000000000007":          `{"id":"p","number":1e999,"size":3}`,
		outputKey("a"):                  `{"prompt":"p","executed":{"node":"a","n":1}}`,
		"batches/old":                   fmt.Sprintf(`{"id":"old","ended":"2026-05-01T00:00:00Z","definition_sha256":"%x"}`, sha256.Sum256([]byte(`{}`))),
		"blob batches/old/0.done":       sealed("batches/old/0.done", result),
		"blob batches/old/1.failed":     sealed("batches/old/1.failed", `{}`),
		"blob batches/mixed/0.done":     sealed("batches/mixed/0.done", result),
		"blob user/comfy.settings.json": `{"z": NaN,"a": "\u00e9"}`,
	})
	return old, converted
}

func currentVersion() string {
	return string(storageversion.Record{Version: storageversion.Current}.Encode())
}

// A write is atomic, so a kill after it leaves the same data as a full disk at the next one.
func TestQueueSurvivesAFailureOfEachWrite(t *testing.T) {
	const writes = 9 // seven conversions, and the version before and after them
	old, want := oldQueue()
	want[queueVersionKey] = currentVersion()
	for limit := range int64(writes + 1) {
		q, disk := newQueue(t, old)
		disk.allowed.Store(limit)
		if err := q.Migrate(t.Context(), true); errors.Is(err, syscall.ENOSPC) != (limit < writes) {
			t.Fatalf("with %d writes: %v", limit, err)
		}
		disk.allowed.Store(writes)
		must(t, q.Migrate(t.Context(), true))
		requireContents(t, fmt.Sprintf("stopped after %d writes and started again", limit), q, want)
	}
}

// faultyBlobs fails each read of one blob, or each write if isWrite is set.
type faultyBlobs struct {
	blobstore.Store
	key     string
	isWrite bool
	err     error
}

func (b faultyBlobs) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if key == b.key && !b.isWrite {
		return nil, b.err
	}
	return b.Store.Get(ctx, key)
}

func (b faultyBlobs) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if key == b.key && b.isWrite {
		return b.err
	}
	return b.Store.Put(ctx, key, r, size)
}

func TestQueueStartsWithAnInaccessibleBlobAndConvertsItLater(t *testing.T) {
	for name, c := range map[string]struct {
		blobs     faultyBlobs
		unchanged string
	}{
		"unreadable result":     {faultyBlobs{key: "batches/old/0.done", err: syscall.EIO}, "blob batches/old/0.done"},
		"read-only result":      {faultyBlobs{key: "batches/old/0.done", isWrite: true, err: fs.ErrPermission}, "blob batches/old/0.done"},
		"unreadable definition": {faultyBlobs{key: "batches/old/definition", err: fs.ErrPermission}, "batches/old"},
	} {
		t.Run(name, func(t *testing.T) {
			old, converted := oldQueue()
			q, _ := newQueue(t, old)
			var log strings.Builder
			c.blobs.Store = q.Blobs
			faulty := Queue{Records: q.Records, Blobs: c.blobs, Log: slog.New(slog.NewTextHandler(&log, nil))}
			must(t, faulty.Migrate(t.Context(), true))
			if strings.Count(log.String(), "\n") != 1 || !strings.Contains(log.String(), "batch=old") {
				t.Errorf("the log is %q", log.String())
			}
			want := maps.Clone(converted)
			want[c.unchanged] = old[c.unchanged]
			want[queueVersionKey] = string(storageversion.Record{Version: storageversion.Current, IsMigrating: true}.Encode())
			requireContents(t, "with the fault", q, want)

			must(t, q.Migrate(t.Context(), true))
			converted[queueVersionKey] = currentVersion()
			requireContents(t, "after the repair", q, converted)
		})
	}
}

func TestQueueWaitsForAnUnreachableBlobStore(t *testing.T) {
	old, _ := oldQueue()
	q, _ := newQueue(t, old)
	q.Blobs = faultyBlobs{Store: q.Blobs, key: "batches/old/0.done", err: blobstore.ErrUnreachable}
	if err := q.Migrate(t.Context(), true); !errors.Is(err, blobstore.ErrUnreachable) {
		t.Errorf("the migration returns %v", err)
	}
}

func TestQueueIsConvertedAgainAfterAnOlderDispatcher(t *testing.T) {
	old, want := oldQueue()
	q, _ := newQueue(t, old)
	must(t, q.Migrate(t.Context(), false))
	requireContents(t, "beside an older coordinator", q, want)
	storeContents(t, q, old)
	must(t, q.Migrate(t.Context(), true))
	want[queueVersionKey] = currentVersion()
	requireContents(t, "after its upgrade", q, want)
}

func TestQueueOfANewerReleaseIsRefused(t *testing.T) {
	contents, _ := oldQueue()
	contents[queueVersionKey] = string(storageversion.Record{Version: storageversion.Current + 1}.Encode())
	for _, isClusterCurrent := range []bool{false, true} {
		q, _ := newQueue(t, contents)
		if _, ok := errors.AsType[*storageversion.TooNewError](q.Migrate(t.Context(), isClusterCurrent)); !ok {
			t.Error("the queue is accepted")
		}
		requireContents(t, "after the refusal", q, contents)
	}
}
