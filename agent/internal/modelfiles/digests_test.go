// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestFilesAreFoundOnlyAsTheyWereHashed(t *testing.T) {
	dir := t.TempDir()
	path, misnamed := filepath.Join(dir, "a.safetensors"), filepath.Join(dir, "b.gguf")
	writeSparseModel(t, dir, "a", 1000)
	writeSparseModel(t, dir, "b", 1000)
	os.Rename(filepath.Join(dir, "b.safetensors"), misnamed)
	m, err := New(t.Context(), Config{Folders: catalog.Folders{Dirs: []string{dir}}, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	m.hashes.update(m.Listing())
	request := []*pb.LocalFile{{Path: "link", RealPath: path}, {Path: misnamed}, {Path: filepath.Join(dir, "c.sft")}}
	if f := m.Identify(t.Context(), request)[0]; f.Model == "" || f.Digest != "" || !m.hashes.isActive(m.hashes.next()) {
		t.Errorf("a file without hashes is %v, or is not hashed at once", f)
	}
	if err := m.hashes.hashSmallFiles(t.Context()); err != nil {
		t.Fatal(err)
	}
	files := m.Identify(t.Context(), request)
	if files[0].Digest == "" || files[1].Problem == "" || !files[2].IsUnlisted {
		t.Fatalf("the files are %v", files)
	}

	digest, pins := files[0].Digest, m.NewPins()
	paths := pins.Find([]string{digest, digest, m.hashes.version(misnamed).Sums, "", "unknown"})
	if len(paths) != 1 || paths[digest] != path || !m.hashes.isWanted(files[0].Model) {
		t.Errorf("the paths are %v, or the file may be evicted", paths)
	}
	if pins.Release(); m.hashes.isWanted(files[0].Model) {
		t.Error("a released file may not be evicted")
	}
	os.Chtimes(path, time.Time{}, time.Unix(1e9, 0))
	if paths, f := pins.Find([]string{digest}), m.Identify(t.Context(), request)[0]; len(paths) > 0 || f.Digest != "" {
		t.Errorf("a changed file is found as %v and %v", paths, f)
	}
}
