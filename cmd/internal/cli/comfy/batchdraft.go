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
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/distorch/distorch/cmd/internal/batchfiles"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// maxLocalFileBytes bounds the workflow and a file of values.
const maxLocalFileBytes = 256 << 20

// fileInputName matches the names of inputs that take an uploaded file.
var fileInputName = regexp.MustCompile(`(?i)image|video|audio|mask|latent|(^|_)file$`)

var (
	// annotation matches the suffix with which ComfyUI names a file's folder.
	annotation = regexp.MustCompile(` ?\[(input|output|temp)\]$`)
	// fileName matches a name with an extension.
	fileName = regexp.MustCompile(`[^./\\]\.[0-9A-Za-z_]{1,12}$`)
)

// listedFile is a value of an input that came from a folder or a pattern.
type listedFile struct {
	input batch.Input
	path  string
}

// batchDraft is a batch that has been checked locally and not yet sent.
type batchDraft struct {
	request  batch.Request
	workflow batch.Workflow
	total    int
	inputs   string            // folder of input images
	labels   map[string]string // headings of parameters
	listed   map[listedFile]bool

	isInputsChosen bool // the user named the folder with --inputs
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
	prompt, extra, err := batchfiles.ReadWorkflow(path, content)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	name := plaintext.Truncate(strings.TrimSuffix(filepath.Base(path), filepath.Ext(path)), 120, "…")
	d := &batchDraft{
		request: batch.Request{Name: cmp.Or(o.name, name), Key: o.key, Prompt: prompt, ExtraData: extra, Seeds: o.seeds},
		inputs:  cmp.Or(o.inputs, filepath.Dir(path)), labels: map[string]string{}, listed: map[listedFile]bool{},
		isInputsChosen: o.inputs != "",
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
	values, err := d.parseValues(in, list, progress)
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

// parseValues returns the values that the text after the equals sign of --vary stands for.
func (d *batchDraft) parseValues(in batch.Input, list string, progress *output.Progress) ([]batchfiles.Value, error) {
	path, hasAt := strings.CutPrefix(list, "@")
	if hasAt && !batchfiles.IsFolder(path) && (batchfiles.IsFile(path) || !batchfiles.IsPattern(path)) {
		return readValues(path, in, progress)
	}
	if hasAt {
		return d.listFiles(in, path)
	}
	typed, err := batchfiles.ParseList(list)
	// Without @, a folder or a pattern is expanded only for an input that loads one file. For any other
	// input it is a valid value: a text, or the folder that the node reads.
	if err != nil || !d.loadsOneFile(in) {
		return typed, err
	}
	var values []batchfiles.Value
	for _, v := range typed {
		files := []batchfiles.Value{v}
		isFolder := v.Text != "" && (batchfiles.IsFolder(v.Text) || batchfiles.IsFolder(filepath.Join(d.inputs, v.Text)))
		if isFolder || batchfiles.IsPattern(v.Text) && d.findFile(v.Text, true) == "" {
			if files, err = d.listFiles(in, v.Text); err != nil {
				return nil, err
			}
		}
		values = append(values, files...)
	}
	return values, nil
}

// loadsOneFile reports whether the workflow has the name of a single file in an input for files.
func (d *batchDraft) loadsOneFile(in batch.Input) bool {
	var name string
	return fileInputName.MatchString(in.Name) && json.Unmarshal(d.workflow[in.Node].Inputs[in.Name], &name) == nil &&
		fileName.MatchString(annotation.ReplaceAllString(name, "")) && !batchfiles.IsPattern(name)
}

// listFiles returns the files of a folder or a pattern, and marks them for upload. It looks in the inputs
// folder first, like findFile.
func (d *batchDraft) listFiles(in batch.Input, pattern string) ([]batchfiles.Value, error) {
	var paths []string
	if filepath.IsLocal(pattern) {
		paths = batchfiles.ListFiles(filepath.Join(d.inputs, pattern))
	}
	if len(paths) == 0 {
		paths = batchfiles.ListFiles(pattern)
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("%s has no files; name a folder with input files, or a pattern such as photos/*.png", plaintext.Quote(pattern))
	}
	return cmdutil.Map(paths, func(path string) batchfiles.Value {
		d.listed[listedFile{in, path}] = true
		return batchfiles.Value{Text: path}
	}), nil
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

// localInput returns the path of the local file that an input's value names, or "". A name that ends in
// [output] or [temp] is a result on the farm, and never a local file.
func (d *batchDraft) localInput(in batch.Input, value json.RawMessage, isTyped bool) string {
	var name string
	if json.Unmarshal(value, &name) != nil {
		return ""
	}
	if d.listed[listedFile{in, name}] {
		return name
	}
	if m := annotation.FindStringSubmatch(name); m != nil {
		if m[1] != "input" {
			return ""
		}
		name = strings.TrimSuffix(name, m[0])
	}
	if !fileInputName.MatchString(in.Name) || !fileName.MatchString(name) {
		return ""
	}
	return d.findFile(name, isTyped)
}

// findFile returns the path of a local file, or "". A workflow may come from a stranger, so it can name
// only files inside the inputs folder, and hidden ones only if they are media. Values that the user typed may be any path.
func (d *batchDraft) findFile(name string, isTyped bool) string {
	slashed := path.Clean(strings.ReplaceAll(name, `\`, "/"))
	local := filepath.FromSlash(slashed)
	isAllowed := filepath.IsLocal(local) && (isTyped || batchfiles.IsMedia(name) || !strings.Contains("/"+slashed, "/."))
	if inside := filepath.Join(d.inputs, local); isAllowed && batchfiles.IsFile(inside) {
		return inside
	}
	if isTyped && batchfiles.IsFile(name) {
		return name
	}
	return ""
}

// uploadInputs uploads the local files that the batch names, and replaces their names by the stored ones.
// A name without a local file is left for the coordinator to find.
func (d *batchDraft) uploadInputs(ctx context.Context, farm farmClient, progress *output.Progress) error {
	stored := map[string]json.RawMessage{} // by path
	upload := func(path string) (name json.RawMessage, err error) {
		if stored[path] == nil {
			if !batchfiles.IsMedia(path) {
				progress.Line("%s", output.Clean("uploading "+path))
			}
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
			path := d.localInput(in, value, false)
			if path == "" || d.labels[in.String()] != "" {
				continue
			}
			if !d.isInputsChosen && !batchfiles.IsMedia(path) { // The workflow's folder may also hold private files.
				progress.Line("warning: %s is not an image, a video or audio, so it is not uploaded; to upload it, name its folder with --inputs", output.Clean(path))
				continue
			}
			value, err := upload(path)
			if err == nil {
				d.request.Prompt, err = replaceMember(d.request.Prompt, value, id, "inputs", name)
			}
			if err != nil {
				return err
			}
		}
	}
	if len(stored) > 0 {
		progress.Line("uploaded %s", cmdutil.Pluralize(len(stored), "input file"))
	}
	return nil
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
