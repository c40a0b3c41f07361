// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package catalog is a node's checkpoint index. It scans the model folders and describes each file
// for the cluster: its identity and, if it is of a known family, its architecture, graph and weights.
//
// The agent imports this package. It reads headers and samples, never whole files. It must not
// import the store, the transport or an engine.
package catalog

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/fileid"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Entry is one checkpoint of this node. Several may have one Record.Id: a file
// under two names, or a copy of it.
type Entry struct {
	Path   string // where it was found, through links; of a split one the first part
	Real   string // the same without links
	Record *pb.ModelRecord
	Stamp  Stamp
	// Kinds are ComfyUI's kinds of the folders that contain the file. Nil means any kind.
	Kinds []string
	// Names are the names under which ComfyUI's loaders list the file.
	Names []Name
	// NoGraph is the reason why no family accepts the file. It is nil for known families and LoRAs.
	NoGraph error
	// HashOnDemand is set if the file is hashed only when a client or a plan needs it.
	HashOnDemand bool
}

// Stamp tells a file from what it was: its identity samples the bytes, so it
// does not see every change.
type Stamp struct {
	Bytes    int64     // of all parts
	Modified time.Time // the last part's
	Inode    uint64    // the first part's; 0 where the system does not tell
}

// Equal says whether nothing shows a change.
func (s Stamp) Equal(o Stamp) bool {
	return s.Bytes == o.Bytes && s.Modified.Equal(o.Modified) && s.Inode == o.Inode
}

// StampOf reads the stamp of a checkpoint with all its parts.
func StampOf(path string) (Stamp, error) {
	info, err := os.Stat(path)
	if err != nil {
		return Stamp{}, err
	}
	s, missing := stampOf(path, info)
	return s, missing
}

// stampOf is StampOf of a file whose first part was looked at. With an error it
// is the stamp of the parts that are there.
func stampOf(path string, first fs.FileInfo) (Stamp, error) {
	inode, _ := fileid.Read(path, first)
	s := Stamp{first.Size(), first.ModTime(), inode}
	var missing error
	for i, part := range checkpoint.Parts(path) {
		if i == 0 {
			continue
		}
		info, err := os.Stat(part)
		if err != nil {
			missing = err
			continue
		}
		s.Bytes += info.Size()
		if info.ModTime().After(s.Modified) {
			s.Modified = info.ModTime()
		}
	}
	return s, missing
}

// Describe returns the record of one file. A file of no known family gets a record without
// architecture, graph and weights. The error of a file that cannot be used is an *arch.Refusal, a
// *safetensors.FormatError or a *gguf.FormatError.
func Describe(path string) (*pb.ModelRecord, error) {
	e, err := describeFile(path, nil)
	return e.Record, err
}

// describeFile returns the fields of a file's entry that follow from its content. budget may be nil.
func describeFile(path string, budget *sampleBudget) (e Entry, err error) {
	f, err := checkpoint.Open(path)
	if err != nil {
		return Entry{}, err
	}
	defer f.Close()
	if looksLikeLoRA(f) {
		e.Record, err = describeLoRA(f)
		return e, err
	}
	r, err := Recognise(f)
	if err != nil {
		return describeWithoutGraph(f, fmt.Errorf("%s: %w", path, err), budget)
	}
	e.Record, err = describeModel(f, r)
	return e, err
}

// describeModel returns the record of a file of a known family.
func describeModel(f checkpoint.File, r *arch.Recognised) (*pb.ModelRecord, error) {
	path := f.Path()
	id, err := f.QuickID()
	if err != nil {
		return nil, err
	}
	model := r.Params.Build(arch.Options{})
	record := &pb.ModelRecord{
		Id: id, Name: naming.Printable(filepath.Base(path)), Architecture: r.Arch, Variant: r.Variant, Prefix: r.Prefix,
		Graph: wire.ToProto(model), FileBytes: uint64(f.Size()),
		DefaultDtype: strings.ToLower(r.ComputeDType().String()),
	}
	if record.HyperParameters, err = arch.HyperParameters(r.Params); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if record.PrefersInt8Attention, err = checkpoint.PrefersInt8Attention(f, r.Prefix, model.Blocks()); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	shapes := model.Weights()
	for _, name := range slices.Sorted(maps.Keys(shapes)) {
		n, err := shapes[name].Elements()
		if err != nil {
			return nil, fmt.Errorf("%s: weight %q: %w", path, name, err)
		}
		record.Parameters += uint64(n)
		record.Weights = append(record.Weights, &pb.WeightEntry{Name: name, Dtype: r.Stored[name].String(), Shape: shapes[name], Product: string(r.Products[name])})
	}
	return record, nil
}

// Recognise is arch.Recognise on a file's header.
func Recognise(f checkpoint.File) (*arch.Recognised, error) {
	tensors := map[string]arch.Tensor{}
	for _, t := range f.Tensors() {
		tensors[t.Name] = arch.Tensor{Shape: t.Shape, DType: t.DType, Form: t.Form}
	}
	return families.Recognise(tensors, f.Metadata())
}

// Largest returns the entry with the largest file that is not opaque, or nil.
func Largest(entries []Entry) *Entry {
	var largest *Entry
	for i := range entries {
		if entries[i].Record.GetIsOpaque() {
			continue
		}
		if largest == nil || entries[i].Record.FileBytes > largest.Record.FileBytes {
			largest = &entries[i]
		}
	}
	return largest
}
