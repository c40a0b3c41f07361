// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"archive/tar"
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/transport/identity"
)

// withFiles returns a coordinator's data directory without an embedded etcd, with these files.
func withFiles(t *testing.T, files map[string]string) identity.Dir {
	t.Helper()
	dir, err := identity.OpenDir(filepath.Join(t.TempDir(), "data"))
	if err == nil {
		_, err = dir.InitCluster(time.Now())
	}
	if err != nil {
		t.Fatal(err)
	}
	writeFiles(t, dir, files)
	return dir
}

func writeFiles(t *testing.T, dir identity.Dir, files map[string]string) {
	t.Helper()
	for name, content := range files {
		path := filepath.Join(dir.Path(), name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
}

const absent = "(absent)"

func requireFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, want := range files {
		got, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			got = []byte(absent)
		}
		if string(got) != want {
			t.Errorf("%s has %q, want %q", name, got, want)
		}
	}
}

func backupOf(t *testing.T, dir identity.Dir, contents Contents) (*bytes.Buffer, About) {
	t.Helper()
	var file bytes.Buffer
	about, err := WriteContents(t.Context(), dir, contents, "v1", time.Now(), &file, quiet)
	if err != nil {
		t.Fatal(err)
	}
	return &file, about
}

func restoreInto(t *testing.T, to identity.Dir, file *bytes.Buffer) (kept string) {
	t.Helper()
	s, err := Stage(t.Context(), file, to, quiet)
	if err == nil {
		kept, err = s.Adopt(to, time.Now())
	}
	if err != nil {
		t.Fatal(err)
	}
	return kept
}

func farmFiles() map[string]string {
	return map[string]string{
		"comfy/queue/id": "id", "comfy/bodies/b": "body", "comfy/history/h": "entry", "comfy/batches/1/b": "batch", "comfy/user/workflows/猫.json": "workflow",
		"comfy/files/input/cat.png": "cat", "comfy/files/output/a_00001_.png": "result",
	}
}

func TestRestoreOverAnotherCluster(t *testing.T) {
	from := withFiles(t, farmFiles())
	stale := map[string]string{"history/runs": "old", "comfy/history/old": "old", "comfy/connection": "old"}
	for _, contents := range []Contents{StateOnly, WithoutResults, WithResults} {
		to := withFiles(t, stale)
		writeFiles(t, to, map[string]string{"comfy/files/input/own.png": "own"})
		file, about := backupOf(t, from, contents)
		requireFiles(t, restoreInto(t, to, file), stale)
		want := farmFiles()
		switch contents {
		case StateOnly:
			if clear(want); about.Format != format {
				t.Errorf("a backup without blobs has format %d, which the last release cannot read", about.Format)
			}
		case WithoutResults:
			want["comfy/files/output/a_00001_.png"], want["comfy/files/evicted/output/a_00001_.png"] = absent, ""
			if about.OmittedResultBytes != 6 {
				t.Errorf("%d bytes are reported as left out", about.OmittedResultBytes)
			}
		}
		for name := range stale {
			want[name] = absent
		}
		want["comfy/files/input/own.png"] = "own"
		requireFiles(t, to.Path(), want)
	}
}

func TestRestoreOverTheSameCluster(t *testing.T) {
	for contents, laterEntry := range map[Contents]string{StateOnly: "later", WithoutResults: absent} {
		dir := withFiles(t, farmFiles())
		file, _ := backupOf(t, dir, contents)
		writeFiles(t, dir, map[string]string{"comfy/history/later": "later", "comfy/user/workflows/猫.json": "edited", "history/runs": "runs"})
		restoreInto(t, dir, file)
		want := farmFiles()
		want["comfy/history/later"], want["comfy/user/workflows/猫.json"], want["history/runs"] = laterEntry, "edited", "runs"
		requireFiles(t, dir.Path(), want)
	}
}

func TestBackupOmitsAFolderThatABucketReplaced(t *testing.T) {
	dir := withFiles(t, farmFiles())
	writeFiles(t, dir, map[string]string{"comfy/copied-to-s3": ""})
	if _, about := backupOf(t, dir, WithResults); about.Blobs || !about.BlobsInBucket {
		t.Errorf("%+v", about)
	}
}

func TestBlobEntriesStayInTheirFolder(t *testing.T) {
	if _, isBlob := blobKey(&tar.Header{Name: "comfy/connection", Typeflag: tar.TypeReg}); isBlob {
		t.Error("an entry outside the blobs' prefixes is accepted")
	}
	s := &Staged{Dir: withFiles(t, nil)}
	if err := s.stageBlob(t.Context(), "files/../../x", &tar.Header{}, strings.NewReader("")); !errors.Is(err, blobstore.ErrBadKey) {
		t.Errorf("got %v", err)
	}
}
