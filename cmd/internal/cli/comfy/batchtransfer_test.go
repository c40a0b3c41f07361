// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

// scriptedFarm returns the body of the answer to a request.
type scriptedFarm func(path string, body any) string

func (f scriptedFarm) Do(_ context.Context, _, path string, body any) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(f(path, body)))}, nil
}

func (f scriptedFarm) JSON(_ context.Context, _, path string, in, out any) error {
	return json.Unmarshal([]byte(f(path, in)), out)
}

func TestDownloadKeepsOnlyFilesWithTheirDigest(t *testing.T) {
	enterFolder(t, nil)
	synctest.Test(t, func(t *testing.T) {
		var page batch.Page
		for i := range 3 {
			file := batch.File{Name: "a.png", Digest: fmt.Sprintf("%x", sha256.Sum256([]byte("image")))}
			page.Results = append(page.Results, batch.Result{Index: i, Outcome: batch.Done, Output: batch.Output{Files: []batch.File{file}}})
		}
		status, requests := batch.Status{ID: "b", Total: 3, Done: 3}, map[string]int{}
		farm := scriptedFarm(func(path string, _ any) string {
			var answer any = status
			switch requests[path]++; {
			case strings.HasSuffix(path, "/0/files/0"), strings.HasSuffix(path, "/1/files/0") && requests[path] == 1:
				return "imagE"
			case strings.HasSuffix(path, "/files/0"):
				return "image"
			case strings.Contains(path, "/results"):
				answer = page
			}
			text, _ := json.Marshal(answer)
			return string(text)
		})
		folder, err := batchfiles.OpenFolder("out", "digest", status.Total)
		if err != nil {
			t.Fatal(err)
		}
		d := &download{farm: farm, folder: folder, progress: output.NewProgress(io.Discard), status: status}
		if err := d.follow(t.Context()); err != nil {
			t.Fatal(err)
		}
		if d.missing != 1 || d.downloaded != 2 || !strings.Contains(d.rows[0].Error, "damaged") {
			t.Errorf("%d missing, %d downloaded, rows %+v", d.missing, d.downloaded, d.rows)
		}
		for i, want := range []string{"", "image", "image"} {
			if got, _ := os.ReadFile("out/" + folder.FileName(page.Results[i], 0)); string(got) != want {
				t.Errorf("prompt %d has the file %q, want %q", i+1, got, want)
			}
		}
	})
}

func TestUploadIsStreamed(t *testing.T) {
	content := strings.Repeat("\x00\xffimage", 20_000)
	enterFolder(t, map[string]string{"a&b c.png": content})
	stored, err := uploadFile(t.Context(), scriptedFarm(func(route string, body any) string {
		stream := body.(cmdutil.Stream)
		for range 2 { // as after a lost connection
			r, _ := stream.Open()
			sent, err := io.ReadAll(r)
			if r.Close(); err != nil || route != "/v1/batch-inputs?name=a%26b+c.png" || stream.Size != int64(len(content)) || string(sent) != content {
				t.Errorf("%d bytes to %s, beginning with %.60q: %v", stream.Size, route, sent, err)
			}
		}
		return `{"name":"stored"}`
	}), "a&b c.png")
	if err != nil || string(stored) != `"stored"` {
		t.Errorf("the file is stored as %s: %v", stored, err)
	}
}
