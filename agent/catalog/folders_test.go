// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"
)

const golden = "../../model/arch/testdata/golden/gguf/flux-k/model.gguf"

// model is a small checkpoint's bytes.
func model(t *testing.T) []byte {
	t.Helper()
	raw, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

func put(t *testing.T, path string, raw []byte) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func symlink(t *testing.T, to, at string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(at), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(to, at); err != nil {
		t.Fatal(err)
	}
}

// paths are those of the entries below dir.
func paths(l *Listing, dir string) []string {
	out := []string{}
	for _, e := range l.Entries {
		out = append(out, filepath.ToSlash(strings.TrimPrefix(e.Path, dir+string(filepath.Separator))))
	}
	return out
}

func TestLinksAreFollowedOnce(t *testing.T) {
	dir, raw := t.TempDir(), model(t)
	put(t, filepath.Join(dir, "disk", "flux", "a.gguf"), raw)
	put(t, filepath.Join(dir, "disk", "b.gguf"), raw)
	models := filepath.Join(dir, "models")
	put(t, filepath.Join(models, "own", "c.gguf"), raw)
	symlink(t, filepath.Join(dir, "disk"), filepath.Join(models, "Linked"))
	symlink(t, filepath.Join(dir, "disk", "flux"), filepath.Join(models, "again")) // is below Linked too
	symlink(t, filepath.Join(models, "own"), filepath.Join(models, "a-link-to-own"))
	symlink(t, models, filepath.Join(dir, "disk", "loop"))
	symlink(t, dir, filepath.Join(models, "all")) // around itself, as Wine's z:
	put(t, filepath.Join(dir, "elsewhere.gguf"), raw)
	symlink(t, filepath.Join(models, "own", "c.gguf"), filepath.Join(models, "named-otherwise.gguf"))
	symlink(t, filepath.Join(dir, "unmounted"), filepath.Join(models, "loras"))
	link := filepath.Join(dir, "link")
	symlink(t, models, link)

	want := []string{"Linked/b.gguf", "Linked/flux/a.gguf", "named-otherwise.gguf", "own/c.gguf"}
	for _, root := range []string{models, link, link + string(filepath.Separator)} {
		l, err := Scan(Folders{Dirs: []string{root}})
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, paths(l, filepath.Clean(root))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", root, diff)
		}
		if len(l.Skipped) != 1 || filepath.Base(l.Skipped[0].Path) != "loras" || !strings.Contains(l.Skipped[0].Reason(), filepath.Join(dir, "unmounted")+", which is not there") {
			t.Errorf("%s: skipped %v", root, l.Skipped)
		}
		if real := l.Entries[2].Real; filepath.Base(real) != "c.gguf" || real != l.Entries[3].Real {
			t.Errorf("a link's file is %s, not %s", real, l.Entries[3].Real)
		}
	}
	l, err := Scan(Folders{Dirs: []string{filepath.Join(models, "own"), models}})
	if err != nil || len(l.Entries) != len(want) {
		t.Errorf("a folder in a folder: %v, %v", paths(l, models), err)
	}
}

func TestLookSeesWhatChanged(t *testing.T) {
	dir, raw := t.TempDir(), model(t)
	a := put(t, filepath.Join(dir, "a.gguf"), raw)
	c, err := Open(Folders{Dirs: []string{dir}})
	if err != nil {
		t.Fatal(err)
	}
	look := func(want ...string) *Listing {
		t.Helper()
		l, err := c.Look()
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, paths(l, dir)); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
		return l
	}
	before := look("a.gguf").Entries[0]
	if again := look("a.gguf").Entries[0]; again.Record != before.Record {
		t.Error("an unchanged file was read again")
	}

	// A download grows, is named as such, and is taken when it is whole.
	b := put(t, filepath.Join(dir, "b.gguf"), raw[:len(raw)/2])
	l := look("a.gguf")
	if len(l.Skipped) != 1 || !l.Skipped[0].Growing || !strings.Contains(l.Skipped[0].Reason(), "still being written") {
		t.Errorf("a download is %+v", l.Skipped)
	}
	long := time.Now().Add(-time.Hour)
	if err := os.Chtimes(b, long, long); err != nil {
		t.Fatal(err)
	}
	if l = look("a.gguf"); l.Skipped[0].Growing || !strings.Contains(l.Skipped[0].Reason(), "repeat it") {
		t.Errorf("a download that ended long ago is %+v", l.Skipped)
	}
	put(t, b, raw)
	look("a.gguf", "b.gguf")

	// Away and back.
	away := filepath.Join(t.TempDir(), "a.gguf")
	if err := os.Rename(a, away); err != nil {
		t.Fatal(err)
	}
	look("b.gguf")
	if err := os.Rename(away, a); err != nil {
		t.Fatal(err)
	}
	if back := look("a.gguf", "b.gguf").Entries[0]; back.Record.Id != before.Record.Id {
		t.Error("a file that came back is another")
	}

	// Other content under the same name.
	changed := slices.Clone(raw)
	changed[len(changed)-1]++
	put(t, a, changed)
	if now := look("a.gguf", "b.gguf").Entries[0]; now.Record.Id == before.Record.Id {
		t.Error("a file with other bytes is the same")
	}

	if err := os.Rename(dir, dir+"-away"); err != nil {
		t.Fatal(err)
	}
	if l, err := c.Look(); err == nil || len(l.Entries) > 0 || !strings.Contains(err.Error(), dir) {
		t.Errorf("a folder that went away gave %v, %v", paths(l, dir), err)
	}
	if err := os.Rename(dir+"-away", dir); err != nil {
		t.Fatal(err)
	}
	look("a.gguf", "b.gguf")
}

func TestUnwrittenEnd(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "reserved.safetensors"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.Truncate(reserved); err != nil {
		t.Fatal(err)
	}
	if !unwritten(f.Name(), reserved) {
		t.Error("a file whose room is reserved counts as written")
	}
	if _, err := f.WriteAt([]byte{1}, reserved-1); err != nil {
		t.Fatal(err)
	}
	if unwritten(f.Name(), reserved) {
		t.Error("a file that was written to its end does not count as written")
	}
}

// TestDownloadsThatPause: a file that has its size and its header is no model while
// the rest is missing, however often the folder is looked through.
func TestDownloadsThatPause(t *testing.T) {
	dir := t.TempDir()
	raw, err := os.ReadFile("../../demo/demo.safetensors")
	if err != nil {
		t.Fatal(err)
	}
	n := binary.LittleEndian.Uint64(raw)
	data := uint64(len(raw)) - 8 - n
	header := strings.TrimRight(string(raw[8:8+n]), " }") + fmt.Sprintf(`},"vae.x":{"dtype":"U8","shape":[%d],"data_offsets":[%d,%d]}}`, reserved, data, data+reserved)
	path := filepath.Join(dir, "reserved.safetensors")
	put(t, path, slices.Concat(binary.LittleEndian.AppendUint64(nil, uint64(len(header))), []byte(header), raw[8+n:]))
	if err := os.Truncate(path, int64(8+len(header))+int64(data)+reserved); err != nil {
		t.Fatal(err)
	}
	put(t, filepath.Join(dir, "paused.gguf"), model(t))
	put(t, filepath.Join(dir, "paused.gguf.aria2"), nil)
	old := time.Now().Add(-time.Hour)
	if err := os.Chtimes(filepath.Join(dir, "paused.gguf"), old, old); err != nil {
		t.Fatal(err)
	}
	c, err := Open(Folders{Dirs: []string{dir}})
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		l, err := c.Look()
		if err != nil || len(l.Entries) > 0 || len(l.Skipped) != 2 || !l.Skipped[0].Growing || !l.Skipped[1].Growing {
			t.Fatalf("%v, %+v, %v", paths(l, dir), l.Skipped, err)
		}
	}
	if err := errors.Join(os.Remove(filepath.Join(dir, "paused.gguf.aria2")), os.Chtimes(path, old, old)); err != nil {
		t.Fatal(err)
	}
	if l, err := c.Look(); err != nil || len(l.Entries) != 2 {
		t.Errorf("when they are left alone: %v, %+v, %v", paths(l, dir), l.Skipped, err)
	}
}

func TestReasonIsBounded(t *testing.T) {
	got := Skipped{Path: "/m/a.gguf", Err: errors.New("open /m/a.gguf: " + strings.Repeat("é", maxReason))}.Reason()
	if !utf8.ValidString(got) || len(got) > maxReason+len(" …") || !strings.HasPrefix(got, "éé") || !strings.HasSuffix(got, "é …") {
		t.Errorf("%q", got)
	}
}

// TestBeside: a model that is there under another ending is not used, and the
// reason is what it is.
func TestBeside(t *testing.T) {
	dir, raw := t.TempDir(), model(t)
	want := map[string]string{
		"old.ckpt":               "PyTorch",
		"a.gguf.part":            "an unfinished download",
		"b.safetensors.TMP":      "an unfinished download",
		"torrent.gguf.!qB":       "an unfinished download",
		"renamed.gguf.txt":       "a model with the wrong file extension",
		"c.safetensors.zip":      "archive",
		"upscale.pth":            "PyTorch",
		"notes.txt":              "",
		"d-00002-of-00003.gguf":  "",
		"picture.png":            "",
		"e.safetensors.metadata": "",
	}
	for name, says := range want {
		content := map[string][]byte{"PyTorch": []byte("PK\x03\x04\x00\x00archive/data.pkl"), "archive": []byte("PK\x03\x04\x00\x00a/model")}[says]
		if content == nil {
			content = raw
		}
		path := put(t, filepath.Join(dir, name), content)
		old := time.Now().Add(-time.Hour)
		if err := os.Chtimes(path, old, old); err != nil {
			t.Fatal(err)
		}
	}
	l, err := Scan(Folders{Dirs: []string{dir}})
	if err != nil || len(l.Entries) > 0 {
		t.Fatalf("%v, %v", l.Entries, err)
	}
	got := map[string]bool{}
	for _, path := range l.Beside {
		name := filepath.Base(path)
		got[name] = true
		if s := Beside(path); s.Growing || want[name] == "" || !strings.Contains(s.Reason(), want[name]) {
			t.Errorf("%s: %+v", name, s)
		}
	}
	for name, says := range want {
		if got[name] != (says != "") {
			t.Errorf("%s is listed: %v", name, got[name])
		}
	}
}

// TestNamedLinkEndsNowhere: a folder on a disk that is not mounted is not to be
// created.
func TestNamedLinkEndsNowhere(t *testing.T) {
	dir := t.TempDir()
	link := filepath.Join(dir, "models")
	symlink(t, filepath.Join(dir, "disk"), link)
	for _, f := range []Folders{{Dirs: []string{link}}, {ComfyUI: link}} {
		_, err := Scan(f)
		for _, err := range []error{err, f.Check()} {
			if err == nil || !strings.Contains(err.Error(), link+" is a link to "+filepath.Join(dir, "disk")+", which is not there; is its disk mounted?") {
				t.Errorf("%v: %v", f, err)
			}
		}
	}
}
