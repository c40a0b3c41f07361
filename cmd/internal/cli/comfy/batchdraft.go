// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/farm/batch"
)

// maxLocalFileBytes bounds the workflow, a file of values and an input image.
const maxLocalFileBytes = 256 << 20

// fileInputName matches the names of inputs that take an uploaded file.
var fileInputName = regexp.MustCompile(`(?i)image|video|audio|mask|latent|^file$`)

// batchDraft is a batch that has been checked locally and not yet sent.
type batchDraft struct {
	request  batch.Request
	workflow batch.Workflow
	total    int
	inputs   string            // folder of input images
	labels   map[string]string // headings of parameters
}

func readLocalFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && info.Size() > maxLocalFileBytes {
		return nil, fmt.Errorf("%s is larger than %d MiB; check that it is the right file", path, maxLocalFileBytes>>20)
	}
	return os.ReadFile(path)
}

// draft reads the workflow and the values, and checks all that can be checked without a coordinator.
func (o submitOptions) draft(path string, progress *output.Progress) (*batchDraft, error) {
	content, err := readLocalFile(path)
	if err != nil {
		return nil, fmt.Errorf("cannot read the workflow: %w", err)
	}
	if batchfiles.IsMedia(path) {
		return nil, fmt.Errorf("%s is not a workflow file; open it in ComfyUI, choose File > Export (API) and use that file", path)
	}
	text, err := plaintext.Decode(content)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	name := plaintext.Truncate(strings.TrimSuffix(filepath.Base(path), filepath.Ext(path)), 120, "…")
	d := &batchDraft{
		request: batch.Request{Name: cmp.Or(o.name, name), Key: o.key, Prompt: json.RawMessage(text), Seeds: o.seeds},
		inputs:  cmp.Or(o.inputs, filepath.Dir(path)), labels: map[string]string{},
	}
	if _, err := os.Stat(d.inputs); err != nil {
		return nil, fmt.Errorf("--inputs: %w", err)
	}
	if d.workflow, err = batch.ParseWorkflow(d.request.Prompt); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	for _, flag := range o.vary {
		if err := d.addAxis(flag, progress); err != nil {
			return nil, fmt.Errorf("--vary %s: %w", plaintext.Truncate(flag, 80, "…"), err)
		}
	}
	variations, err := batch.NewVariations(o.seeds, d.request.Vary, batch.MaxPrompts)
	if err != nil {
		return nil, err
	}
	if d.total = variations.Len(); variations.Seed(0) != nil {
		_, err = d.workflow.SeedInputs(d.request.Vary)
	}
	return d, err
}

// addAxis adds the input and the values of one --vary flag.
func (d *batchDraft) addAxis(flag string, progress *output.Progress) error {
	name, list, ok := strings.Cut(flag, "=")
	if !ok {
		return errors.New("write NODE.INPUT=VALUES, as in 6.text=@lines.txt or 3.cfg=4,5,6")
	}
	in, err := d.workflow.FindInput(name)
	if err != nil {
		return err
	}
	var values []batchfiles.Value
	if path, isFile := strings.CutPrefix(list, "@"); isFile {
		values, err = readValues(path, in, progress)
	} else {
		values, err = batchfiles.ParseList(list)
	}
	if err != nil {
		return err
	}
	encoded, err := batchfiles.Encode(values, d.workflow[in.Node].Inputs[in.Name])
	if err != nil {
		return err
	}
	if len(values) > 0 {
		progress.Line("%s", output.Clean(fmt.Sprintf("%s: %s, starting with %s", name, cmdutil.Pluralize(len(values), "value"), plaintext.Quote(values[0].Text))))
	}
	d.request.Vary = append(d.request.Vary, batch.Axis{Input: in, Values: encoded})
	d.labels[in.String()] = name
	return nil
}

func readValues(path string, in batch.Input, progress *output.Progress) ([]batchfiles.Value, error) {
	content, err := readLocalFile(path)
	if err != nil {
		return nil, err
	}
	values, warning, err := batchfiles.ParseFile(path, content, in.Name)
	if warning != "" {
		progress.Line("warning: %s: %s", path, warning)
	}
	return values, err
}

// digest identifies the batch's prompts in its output folder.
func (d *batchDraft) digest() string {
	r := d.request
	r.Name = ""
	content, _ := json.Marshal(r) //nolint:errcheck // Every part has been parsed as JSON.
	return fmt.Sprintf("%x", sha256.Sum256(content))
}

// localInput returns the path of the local file that an input's value names, or "". A workflow may come
// from a stranger, so it can name only media inside the inputs folder. Values that the user typed may
// also be paths.
func (d *batchDraft) localInput(in batch.Input, value json.RawMessage, isTyped bool) string {
	var name string
	if !fileInputName.MatchString(in.Name) || json.Unmarshal(value, &name) != nil || !batchfiles.IsMedia(name) {
		return ""
	}
	var candidates []string
	if local := filepath.FromSlash(strings.ReplaceAll(name, `\`, "/")); filepath.IsLocal(local) {
		candidates = append(candidates, filepath.Join(d.inputs, local))
	}
	if isTyped {
		candidates = append(candidates, name)
	}
	for _, path := range candidates {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return path
		}
	}
	return ""
}

// uploadInputs uploads the local files that the batch names, and replaces their names by the stored ones.
// A name without a local file is left for the coordinator to find.
func (d *batchDraft) uploadInputs(ctx context.Context, farm *cmdutil.Farm, progress *output.Progress) error {
	stored := map[string]json.RawMessage{} // by path
	upload := func(path string) (name json.RawMessage, err error) {
		if stored[path] == nil {
			stored[path], err = uploadFile(ctx, farm, path)
		}
		return stored[path], err
	}
	for _, axis := range d.request.Vary {
		for i, value := range axis.Values {
			if path := d.localInput(axis.Input, value, true); path != "" {
				var err error
				if axis.Values[i], err = upload(path); err != nil {
					return err
				}
			}
		}
	}
	for id, node := range d.workflow {
		for name, value := range node.Inputs {
			in := batch.Input{Node: id, Name: name}
			if path := d.localInput(in, value, false); path != "" && d.labels[in.String()] == "" {
				value, err := upload(path)
				if err == nil {
					d.request.Prompt, err = replaceMember(d.request.Prompt, value, id, "inputs", name)
				}
				if err != nil {
					return err
				}
			}
		}
	}
	if len(stored) > 0 {
		progress.Line("uploaded %s", cmdutil.Pluralize(len(stored), "input file"))
	}
	return nil
}

// uploadFile returns the stored name of a file, as JSON.
func uploadFile(ctx context.Context, farm *cmdutil.Farm, path string) (json.RawMessage, error) {
	content, err := readLocalFile(path)
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	var stored batch.Upload
	if err := farm.JSON(ctx, http.MethodPost, "/v1/batch-inputs", batch.Upload{Name: filepath.Base(path), Content: content}, &stored); err != nil {
		return nil, fmt.Errorf("upload %s: %w", path, err)
	}
	return json.Marshal(stored.Name)
}

// replaceMember returns document with value at a path of member names.
func replaceMember(document, value json.RawMessage, path ...string) (json.RawMessage, error) {
	if len(path) == 0 {
		return value, nil
	}
	var members map[string]json.RawMessage
	err := json.Unmarshal(document, &members)
	if err == nil {
		members[path[0]], err = replaceMember(members[path[0]], value, path[1:]...)
	}
	if err != nil {
		return nil, err
	}
	return json.Marshal(members)
}
