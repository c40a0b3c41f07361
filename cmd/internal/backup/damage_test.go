// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestDamageSurvivesARestore(t *testing.T) {
	ctx, digest := t.Context(), sha256.Sum256([]byte("right"))
	record, body := string(blobcheck.Seal(fmt.Appendf(nil, `{"sha256":"%x"}`, digest))), fmt.Sprintf("bodies/%x", digest)
	from := withFiles(t, map[string]string{
		"comfy/files/input/good": "right", "comfy/files/records/input/good": record, "comfy/" + body: "wrong",
		"comfy/files/input/bad": "wrong", "comfy/files/records/input/bad": record, "comfy/user/bad": "wrong",
	})
	folder, err := blobstore.OpenFolder(filepath.Join(from.Path(), "comfy"))
	info, _ := os.Stat(filepath.Join(from.Path(), "comfy/user/bad"))
	if err := errors.Join(err, blobcheck.Checksums{Blobs: folder, Prefix: blobcheck.ChecksumPrefix}.Record(ctx, "bad", info.ModTime().UnixNano(), digest[:])); err != nil {
		t.Fatal(err)
	}
	file, about := backupOf(t, from, WithoutResults)
	if about.DamagedBlobs != 3 || about.UnreadableBlobs != 0 {
		t.Errorf("%+v", about)
	}
	to := withFiles(t, nil)
	restoreInto(t, to, file)
	restored, _ := blobstore.OpenFolder(filepath.Join(to.Path(), "comfy"))
	for key, want := range map[string]error{"files/input/good": nil, "files/input/bad": blobstore.ErrDamaged, "user/bad": blobstore.ErrDamaged, body: blobstore.ErrDamaged} {
		if err := blobcheck.Verify(ctx, restored, key); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", key, err, want)
		}
	}
}

func TestOnlyARebuiltStoreIsMarked(t *testing.T) {
	stored := map[string]string{"comfy/files/output/a_00001_.png": "a"}
	for name, present := range map[string]map[string]string{"empty": nil, "with its files": stored} {
		file, _ := backupOf(t, withFiles(t, stored), WithResults)
		to := withFiles(t, present)
		restoreInto(t, to, file)
		_, err := os.Stat(filepath.Join(to.Path(), "comfy", blobcheck.TombstonePrefix, "output", blobcheck.RestoredName))
		if isMarked := err == nil; isMarked != (present == nil) {
			t.Errorf("a directory %s: marked %v", name, isMarked)
		}
	}
}

// badSectors is a store in which some blobs open, but cannot be read.
type badSectors struct {
	blobstore.Store
	keys []string
}

type unreadableBlob struct{ io.ReadSeekCloser }

func (unreadableBlob) Read([]byte) (int, error) { return 0, syscall.EIO }

func (s badSectors) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	blob, err := s.Store.Get(ctx, key)
	if slices.Contains(s.keys, key) {
		return unreadableBlob{blob}, err
	}
	return blob, err
}

func TestBackupLeavesOutUnreadableBlobs(t *testing.T) {
	store := badSectors{blobstore.NewMemory(), []string{"bodies/bad", "files/input/bad", "files/records/input/owned"}}
	for _, key := range append([]string{"files/input/owned", "user/good"}, store.keys...) {
		blobstore.PutBytes(t.Context(), store, key, []byte("x"))
	}
	var file bytes.Buffer
	var about About
	archive := tar.NewWriter(&file)
	if err := errors.Join(blobArchiver{store, archive, &about, quiet}.addBlobs(t.Context(), WithResults), archive.Close()); err != nil {
		t.Fatal(err)
	}
	var names []string
	entries := tar.NewReader(&file)
	for h, err := entries.Next(); err == nil; h, err = entries.Next() {
		names = append(names, h.Name)
	}
	slices.Sort(names)
	if want := []string{"comfy/files/evicted/input/bad", "comfy/files/evicted/input/owned", "comfy/user/good"}; !slices.Equal(names, want) || about.UnreadableBlobs != 4 {
		t.Errorf("the backup has %q, want %q; %d blobs are reported", names, want, about.UnreadableBlobs)
	}
}
