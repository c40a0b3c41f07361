// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
)

type offersAnswer struct {
	errorAnswer
	Files []struct{ Folder, Name, ID string }
}

func listOffers(c *webClient, names ...string) (answer offersAnswer) {
	body, _ := json.Marshal(map[string]any{"names": append([]string{}, names...)})
	_, text := c.do("POST", "/v1/nodes/attic/offered-files", body)
	json.Unmarshal(text, &answer)
	return answer
}

func TestOnlyAnAllowedClientUsesTheFilesInModelFolders(t *testing.T) {
	write := func(path, content string) {
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	r := newDirectRig(t, func(attic *config.Config, _ []byte) {
		for _, name := range []string{
			"upscale_models/x4/sharp.pth", "embeddings/ink.safetensors", "loras/notes.txt", "loras/old.zip", "diary.bin",
		} {
			write(filepath.Join(attic.Models.Dirs[0], name), "weights")
		}
	})
	var names []string
	for _, f := range listOffers(r.client).Files {
		names = append(names, f.Folder+" "+f.Name+f.ID)
	}
	if want := []string{"embeddings ink.safetensors", "upscale_models x4/sharp.pth"}; !slices.Equal(names, want) {
		t.Fatalf("attic offers %q, want %q", names, want)
	}
	if answer := listOffers(newWebClient(t, r.conn, "other")); answer.Error.Code != "not_allowed" || answer.Files != nil {
		t.Errorf("a client without consent gets %+v", answer)
	}
	files := listOffers(r.client, "x4/sharp.pth", "diary.bin", "../diary.bin").Files
	if len(files) != 1 {
		t.Fatalf("attic identifies %+v, want only the upscaler", files)
	}
	stream, _ := r.start()
	find := func() any {
		writeFrame(stream, map[string]any{"type": "find", "digests": []string{files[0].ID, "offer:", "offer:-"}}, 0)
		answer, _ := readFrame(stream)
		paths, _ := answer["paths"].(map[string]any)
		if len(paths) > 1 {
			t.Errorf("the child gets the paths %v", paths)
		}
		return paths[files[0].ID]
	}
	path := filepath.Join(r.attic.Models.Dirs[0], "upscale_models", "x4", "sharp.pth")
	if got := find(); got != path {
		t.Errorf("the child gets %v, want %s", got, path)
	}
	write(path, "other weights")
	if got := find(); got != nil {
		t.Errorf("the child gets the replaced file %v", got)
	}
}
