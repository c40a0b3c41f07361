// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// unusualParts are names of files and folders that some system refuses or confuses.
func unusualParts() []string {
	return []string{
		"a", "A", "a.png", "A.png", "a.png.", "a.png ", "%date:yyyy-MM-dd%", "1:1", `"*?<>|`, "line\nbreak", "a;b;c", "CON", "nul.png", "com1 .txt",
		"caf\u00e9", "cafe\u0301", "\uffff", "PORTRA~1.PNG", "x" + filestore.PartialSuffix, ".escaped", ".ESCAPED", "100%25", "_", "x [input]",
		strings.Repeat("x", 255), strings.Repeat(":", 250), strings.Repeat("\u732b", 110),
	}
}

func TestUnusualUploadsSurviveARestart(t *testing.T) {
	folder, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	var files []file
	for _, part := range unusualParts() {
		files = append(files, file{Type: kindInput, Name: part})
	}
	files = append(files, file{Type: kindInput, Subfolder: "a", Name: "a"}, file{Type: kindInput, Subfolder: strings.Repeat("d/", 20) + "d", Name: "a"})
	p := started(t, Config{Blobs: folder})
	for _, f := range files {
		if got := uploaded(t, p, f, false, filestore.PathOf(f)); got != f {
			t.Errorf("%q is stored as %q", f, got)
		}
	}
	p = started(t, Config{Blobs: folder})
	for _, f := range files {
		if status, body := viewed(t, p, comfy.View{File: f}); status != http.StatusOK || body != filestore.PathOf(f) {
			t.Errorf("%q: %d %q", f, status, body)
		}
	}
}

func TestResultsWithUnusualPrefixesAreStored(t *testing.T) {
	w := scripted(t, comfyworker.Config{})
	p := started(t, Config{}, w)
	long := strings.Repeat(strings.Repeat("x", 240)+"/", 6)
	var results []file
	for i, c := range []struct{ prefix, want string }{
		{"%date:yyyy-MM-dd%/a", "output/%date:yyyy-MM-dd%/a_00001_.png"},
		{`portraits\face`, "output/portraits/face_00001_.png"},
		{`a\b/c`, "output/a/b/c_00001_.png"},
		{"Portraits/Face", "output/Portraits/Face_00001_.png"},
		{long + "a", "/a_00001_.png"},
	} {
		h, _, err := ran(t, p, prompted(t, fmt.Sprint("p", i), strings.Replace(seeded(i), `"golden/a"`, string(quote(c.prefix)), 1)))
		if f := h.image(); err != nil || f.Check() != nil || !strings.HasSuffix(filestore.PathOf(f), c.want) {
			t.Errorf("the prefix %.40q gave %q, %v; want %s", c.prefix, f, err, c.want)
		}
		results = append(results, h.image())
	}
	w.Kill()
	for _, f := range results {
		if status, _ := viewed(t, p, comfy.View{File: f}); status != http.StatusOK {
			t.Errorf("%q without its worker: %d", f, status)
		}
	}
}

func TestNamesReachTheWorkerUnchanged(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	w := p.liveWorkers()[0]
	for _, name := range unusualParts() {
		f := file{Type: kindInput, Name: name}
		if got, err := w.api.upload(t.Context(), "/api/upload/image", f, true, nil, strings.NewReader(name)); err != nil || got != f {
			t.Fatalf("%q arrived as %q: %v", name, got.Name, err)
		}
		resp, err := w.api.view(t.Context(), f)
		if err != nil {
			t.Fatal(err)
		}
		if content, _ := io.ReadAll(resp.Body); string(content) != name {
			t.Errorf("%q: %d %q", name, resp.StatusCode, content)
		}
		closeBody(resp)
	}
}
