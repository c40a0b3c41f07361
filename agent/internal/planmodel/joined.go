// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// joinedFile shows the files of a block table as one checkpoint, whose tensors have the names of
// the table's weights. Part k of file i is its part k*len(files)+i.
type joinedFile struct {
	table *recording.Table
	files []checkpoint.File // in the order of table.Files; nil for an upload that this node does not read
}

// openFiles returns the files that are not nil.
func (j *joinedFile) openFiles() []checkpoint.File {
	return slices.DeleteFunc(slices.Clone(j.files), func(f checkpoint.File) bool { return f == nil })
}

// maxNamedFiles bounds the paths in a message.
const maxNamedFiles = 3

// Path returns the paths of the first files, for messages.
func (j *joinedFile) Path() string {
	var paths []string
	for _, f := range j.openFiles() {
		paths = append(paths, f.Path())
	}
	if others := len(paths) - maxNamedFiles; others > 0 {
		paths = append(paths[:maxNamedFiles], fmt.Sprintf("%d more", others))
	}
	return strings.Join(paths, " and ")
}

func (j *joinedFile) Size() (n tensor.Bytes) {
	for _, f := range j.openFiles() {
		n += f.Size()
	}
	return n
}

// rename returns a tensor of file i with its name and part in the joined checkpoint.
func (j *joinedFile) rename(i int, t checkpoint.Tensor) checkpoint.Tensor {
	t.Name, t.Part = recording.WeightName(j.table.Files[i], t.Name), t.Part*len(j.files)+i
	return t
}

func (j *joinedFile) Tensors() (all []checkpoint.Tensor) {
	for i, f := range j.files {
		if f == nil {
			continue
		}
		for _, t := range f.Tensors() {
			all = append(all, j.rename(i, t))
		}
	}
	return all
}

// locate returns the index of a weight's file, and its tensor in that file.
func (j *joinedFile) locate(weight string) (i int, t checkpoint.Tensor, ok bool) {
	file, name := j.table.Source(weight)
	if i = slices.Index(j.table.Files, file); i >= 0 && j.files[i] != nil {
		t, ok = j.files[i].Lookup(name)
	}
	return i, t, ok
}

func (j *joinedFile) Lookup(name string) (checkpoint.Tensor, bool) {
	i, t, ok := j.locate(name)
	if !ok {
		return t, false
	}
	return j.rename(i, t), true
}

func (j *joinedFile) ReadAt(dst []byte, t checkpoint.Tensor, offset int64) error {
	i, own, ok := j.locate(t.Name)
	if !ok {
		return fmt.Errorf("read tensor %q: it is not in %s", t.Name, j.Path())
	}
	return j.files[i].ReadAt(dst, own, offset)
}

func (j *joinedFile) ReadPart(dst []byte, part int, offset int64) error {
	return j.files[part%len(j.files)].ReadPart(dst, part/len(j.files), offset)
}

// Metadata returns nil, because a block table describes the weights.
func (j *joinedFile) Metadata() map[string]string { return nil }

// QuickID returns the id of the table's first file.
func (j *joinedFile) QuickID() (string, error) { return j.table.Files[0], nil }

// Reopen opens all files again. The caller closes the result.
func (j *joinedFile) Reopen() (checkpoint.File, error) {
	again := &joinedFile{table: j.table, files: make([]checkpoint.File, len(j.files))}
	for i, f := range j.files {
		if f == nil {
			continue
		}
		reopened, err := f.Reopen()
		if err != nil {
			return nil, errors.Join(err, again.Close())
		}
		again.files[i] = reopened
	}
	return again, nil
}

func (j *joinedFile) Close() (err error) {
	for _, f := range j.openFiles() {
		err = errors.Join(err, f.Close())
	}
	return err
}
