// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

const draftWorkflow = `{"1":{"class_type":"Load","inputs":{"image":"cat.png [input]","text":"a.png","image_folder":"x"},"is_changed":NaN}}`

// pngWith returns a PNG with these chunks, each written as its type and its data. Checksums are zero.
func pngWith(chunks ...string) string {
	content := []byte("\x89PNG\r\n\x1a\n")
	for _, chunk := range append(chunks, "IEND") {
		content = append(binary.BigEndian.AppendUint32(content, uint32(len(chunk)-4)), chunk+"\x00\x00\x00\x00"...)
	}
	return string(content)
}

// enterFolder makes a new folder with these files the working directory.
func enterFolder(t *testing.T, files map[string]string) {
	t.Chdir(t.TempDir())
	for name, content := range files {
		os.MkdirAll(filepath.Dir(name), 0o700)
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestSubmitReadsEachFormOfAWorkflow(t *testing.T) {
	saved := pngWith("tEXtworkflow\x00{}", "tEXtprompt\x00"+draftWorkflow)
	for _, c := range []struct{ name, content, want string }{
		{"w.json", draftWorkflow, "Load"},
		{"w.json", `{"client_id":"c","prompt":` + draftWorkflow + `,"extra_data":{"a":1}}`, `Load{"a":1}`},
		{"w.json", `{"prompt":{"class_type":"Text"},` + draftWorkflow[1:], "Load"},
		{"w.json", "{\r\n\"prompt\":\r\n" + draftWorkflow + ",}", "line 3:"},
		{"w.png", saved, "Load"},
		{"w.png", pngWith("iTXtprompt\x00\x00\x00\x00\x00" + draftWorkflow), "Load"},
		{"w.png", saved[:60], "incomplete"},
		{"w.png", pngWith("IDATx"), "has no workflow"},
		{"w.webp", "RIFF", "Export (API)"},
	} {
		enterFolder(t, map[string]string{c.name: c.content})
		d, err := submitOptions{}.draft(c.name, output.NewProgress(io.Discard))
		got := fmt.Sprint(err)
		if err == nil && json.Valid(d.request.Prompt) {
			got = d.workflow["1"].Class + string(d.request.ExtraData)
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%q: %s, want %s", c.content, got, c.want)
		}
	}
}

func TestSubmitFindsLocalInputs(t *testing.T) {
	enterFolder(t, map[string]string{
		"w.json": draftWorkflow, "cat.png": "", "mesh.xyz": "", ".ssh/key.pem": "", "list.txt": "cat.png",
		"set [1]/10.png": "", "set [1]/2.PNG": "", "set [1]/2.txt": "", "set [1]/._2.png": "",
	})
	const both = "set [1]/2.PNG;set [1]/10.png;"
	for vary, want := range map[string]string{
		"1.image=@set [1]":                 both,
		"1.image=set [1]":                  both,
		`1.image=@set [1]\*.png`:           both,
		"1.image=s*/?.png,cat.png":         "set [1]/2.PNG;cat.png;",
		"1.image=@list.txt":                "cat.png;",
		"1.image=cat.png [input],mesh.xyz": "cat.png;mesh.xyz;",
		"1.image=cat.png [output]":         `"cat.png [output]";`,
		"1.image=*.gif":                    `--vary 1.image=*.gif: "*.gif" has no files`,
		"1.text=*.png,set [1]":             `"*.png";"set [1]";`,
		"1.image_folder=set [1]":           `"set [1]";`,
	} {
		var got bytes.Buffer
		if d, err := (submitOptions{vary: []string{vary}}).draft("w.json", output.NewProgress(io.Discard)); err != nil {
			got.WriteString(err.Error())
		} else {
			for _, value := range d.request.Vary[0].Values {
				if path := d.localInput(d.request.Vary[0].Input, value, true); path != "" {
					value = []byte(filepath.ToSlash(path))
				}
				fmt.Fprintf(&got, "%s;", value)
			}
		}
		if got.String() != want && !strings.HasPrefix(got.String(), want+";") {
			t.Errorf("%s: %s, want %s", vary, &got, want)
		}
	}
	d := batchDraft{inputs: "."}
	for value, want := range map[string]string{`"cat.png [input]"`: "cat.png", `"mesh.xyz"`: "mesh.xyz", `".ssh/key.pem"`: ""} {
		if got := d.localInput(batch.Input{Name: "file"}, []byte(value), false); got != want {
			t.Errorf("%s in a workflow uploads %q, want %q", value, got, want)
		}
	}
}

func TestWorkflowUploadsOtherFilesOnlyFromAChosenFolder(t *testing.T) {
	enterFolder(t, map[string]string{"w.json": `{"1":{"class_type":"Load","inputs":{"file":"key.pem"}}}`, "key.pem": "secret"})
	for inputs, wantsUpload := range map[string]bool{"": false, ".": true} {
		var printed bytes.Buffer
		progress := output.NewProgress(&printed)
		d, err := submitOptions{inputs: inputs}.draft("w.json", progress)
		if err != nil {
			t.Fatal(err)
		}
		isSent := false
		err = d.uploadInputs(t.Context(), scriptedFarm(func(string, any) string { isSent = true; return `{"name":"k.pem"}` }), progress)
		if err != nil || isSent != wantsUpload || strings.Contains(printed.String(), "--inputs") == wantsUpload {
			t.Errorf("--inputs %q: sent %v, error %v, output %q", inputs, isSent, err, &printed)
		}
	}
}

func TestSubmitWarnsOfUselessResults(t *testing.T) {
	enterFolder(t, map[string]string{
		"a.png": pngWith("tEXtprompt\x001", "IDATred"), "b.png": pngWith("tEXtprompt\x002", "IDATblue"), "c.png": pngWith("tEXtprompt\x003", "IDATred"),
	})
	folder, err := batchfiles.OpenFolder(".", "digest", 4)
	if err != nil {
		t.Fatal(err)
	}
	rows := make([]batchfiles.Row, 4)
	for i := range rows {
		rows[i].Result = batch.Result{Index: i, Outcome: batch.Done, Parameters: []batch.Parameter{{Name: "seed", Value: fmt.Append(nil, i)}}}
	}
	for i, name := range []string{"a.png", "b.png", "c.png"} {
		rows[i].Files, rows[i].Saved = []batch.File{{}}, []string{name}
	}
	if got := findWarnings(folder, rows[:2]); got != nil {
		t.Errorf("different images: %q", got)
	}
	if got := findWarnings(folder, rows); len(got) != 2 || !strings.Contains(got[0], "1 prompt saved no file") || !strings.Contains(got[1], "prompts 1 and 3") {
		t.Errorf("warnings: %q", got)
	}
}
