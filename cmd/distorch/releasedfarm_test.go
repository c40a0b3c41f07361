// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// The addresses in the stored farms.
const (
	storedAPI    = "127.0.0.1:27912"
	storedWorker = "127.0.0.1:27913"
)

// TestReleasedFarmOpens starts this version on the data directory and on the backup of each released farm.
//
// Each has an upload, a finished prompt, a finished batch of three, and a paused queue with two prompts.
// The subtests run in turn, because they use the same ports.
func TestReleasedFarmOpens(t *testing.T) {
	t.Parallel()
	checkReleasedFarm(t, "9163430", "74ceaa2b-aad8-4c44-87a8-15bd507f1ae3", "70c30387-0544-4a65-b1ae-34539449ffc5", "e9351d72-ddf3-4de7-a234-db0d5d060480")
	checkReleasedFarm(t, "d4e30a8", "8ce34942-9c0e-4f55-b7da-0b170e47c573", "6c90f0c9-4778-4cb6-91d9-95802c27e928", "f978446f-7850-4640-8ad2-944a88d8d084")
	checkReleasedFarm(t, "5f943f2", "5f5c16e6-4845-44a2-875e-1b79d3b3db2e", "39da6da2-ef8f-4349-bfa6-c261f2da7b7e", "3f4c9dcd-2c69-4d8f-b272-8ddcb732e611")
	checkReleasedFarm(t, "e9ab25c", "f9280952-5632-4640-ac97-7f0887814b88", "92ca0c00-033d-49df-b17a-c4cedaf0c08e", "4a8c9aea-78de-46cb-a128-1b906dabfc06")
	checkReleasedFarm(t, "1a1024b", "edc6826c-65ac-46ab-820b-145efd5b909a", "780c4034-32ff-4d40-a0ec-746b7aa954b8", "ea7fbb28-c981-4e19-b594-ceafb5819977")
}

// checkReleasedFarm opens the farm of one release. The other arguments are the ids of its prompts.
func checkReleasedFarm(t *testing.T, release, finishedPrompt, waitingWithUpload, waitingPlain string) {
	for _, source := range []string{"co", "farm.backup"} {
		t.Run(source+" of "+release, func(t *testing.T) {
			dir := t.TempDir()
			unpack(t, filepath.Join("testdata", "released", release+"-farm.tar.gz"), dir)
			files := map[string][]byte{}
			for _, name := range []string{"input/cat.png", "output/ComfyUI_00001_.png", "output/ComfyUI_00002_.png", "output/ComfyUI_00003_.png", "output/ComfyUI_00004_.png"} {
				files[name] = readStored(t, dir, "co/comfy/files/"+name)
			}
			data := filepath.Join(dir, source)
			if source == "farm.backup" {
				data = filepath.Join(dir, "restored")
				distorch(t, data, "restore", filepath.Join(dir, source))
			}
			worker, err := comfyworker.Start(comfyworker.Config{Listen: storedWorker})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(worker.Kill)
			startDistorch(t, "coordinator", "--data-dir", data, "--listen", "127.0.0.1:27901", "--etcd-listen", "127.0.0.1:27902", "--comfy-listen", storedAPI)

			awaitAnswer(t, "/history/"+finishedPrompt, "ComfyUI_00001_.png")
			awaitAnswer(t, "/queue", waitingWithUpload)
			awaitAnswer(t, "/queue", waitingPlain)
			distorch(t, data, "comfy", "queue", "resume")
			awaitAnswer(t, "/history/"+waitingWithUpload, "execution_success")
			awaitAnswer(t, "/history/"+waitingPlain, "execution_success")
			for name, want := range files { // the new results have replaced none of them
				kind, base, _ := strings.Cut(name, "/")
				if got := askStoredAPI(t, "/view?type="+kind+"&filename="+base); !bytes.Equal(got, want) {
					t.Errorf("%s has other content than the release stored", name)
				}
			}
			checkStoredBatch(t, data, files)
			if got := len(worker.Prompts()); got != 2 {
				t.Errorf("the worker ran %d prompts, want only the 2 that waited", got)
			}
		})
	}
}

// checkStoredBatch submits the stored batch again, which must only download its results.
func checkStoredBatch(t *testing.T, data string, files map[string][]byte) {
	t.Helper()
	const workflow = `{"1": {"class_type": "EmptyImage", "inputs": {"width": 8, "height": 8, "batch_size": 1, "color": 0}},
"2": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "ComfyUI"}}}`
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "workflow.json"), []byte(workflow), 0o600); err != nil {
		t.Fatal(err)
	}
	distorch(t, data, "comfy", "submit", filepath.Join(dir, "workflow.json"), "--vary", "1.color=700001,700002,700003", "--out", filepath.Join(dir, "out"))
	for i := 1; i <= 3; i++ {
		if !bytes.Equal(readStored(t, dir, fmt.Sprintf("out/%04d.png", i)), files[fmt.Sprintf("output/ComfyUI_%05d_.png", i+1)]) {
			t.Errorf("image %d of the batch is not the stored one", i)
		}
	}
}

func readStored(t *testing.T, dir, name string) []byte {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(dir, filepath.FromSlash(name)))
	if err != nil {
		t.Fatal(err)
	}
	return content
}

// askStoredAPI returns the body of the answer to a GET, or the error's text.
func askStoredAPI(t *testing.T, path string) []byte {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+storedAPI+path, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return []byte(err.Error())
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return []byte(err.Error())
	}
	return body
}

// awaitAnswer repeats a GET until its answer contains a text.
func awaitAnswer(t *testing.T, path, want string) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; backoff.Sleep(t.Context(), 50*time.Millisecond) {
		got := askStoredAPI(t, path)
		if bytes.Contains(got, []byte(want)) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("GET %s lacks %s: %s", path, want, got)
		}
	}
}
