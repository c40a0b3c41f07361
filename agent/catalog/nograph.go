// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A ComfyUI installation may hold terabytes of files of no known family. These limits keep such a
// collection from delaying the agent's start and from occupying its disk.
const (
	// sampleBytes is how much of each tensor a quick id reads.
	sampleBytes = 64 << 10
	// scanSampleBytes is how much one scan reads for the quick ids of such files, unless they are
	// requested by name. The last file may exceed it.
	scanSampleBytes = 128 << 20
	// backgroundHashBytes is the total size of such files that are hashed before they are used.
	backgroundHashBytes = 256 << 30
)

// errPostponed reports that a scan had no budget left for a file's quick id.
var errPostponed = errors.New("the file is identified by a later scan")

// sampleBudget decides which files of no known family a scan identifies.
type sampleBudget struct {
	left  int64           // bytes
	named map[string]bool // requested files, by naming.Key
}

// newSampleBudget returns the budget of a scan. A client waits for a scan with names, so that scan
// identifies no other files.
func newSampleBudget(names ...string) *sampleBudget {
	b := &sampleBudget{left: scanSampleBytes, named: map[string]bool{}}
	for _, name := range names {
		if name != "" {
			b.left, b.named[naming.Key(name)] = 0, true
		}
	}
	return b
}

// allows reports whether the scan may identify a file. A nil budget allows every file.
func (b *sampleBudget) allows(path string) bool {
	return b == nil || b.left > 0 || isVisionTower(path) || b.named[naming.Key(naming.Printable(filepath.Base(path)))]
}

// describeWithoutGraph returns the entry of a file that no family accepts, with the families' refusal
// in NoGraph. It fails for a file without tensors or with weights that cannot be read.
func describeWithoutGraph(f checkpoint.File, refusal error, budget *sampleBudget) (Entry, error) {
	if r, ok := errors.AsType[*arch.Refusal](refusal); !ok || r.Reason == "empty" || r.Reason == "quantised" {
		return Entry{}, refusal
	}
	record := &pb.ModelRecord{Name: naming.Printable(filepath.Base(f.Path())), FileBytes: uint64(f.Size())}
	var sampled int64
	for _, t := range f.Tensors() {
		if t.Refused != nil {
			return Entry{}, fmt.Errorf("%s: %w", f.Path(), arch.Unsupported("family", "%v", t.Refused))
		}
		n, err := t.Shape.Elements()
		if err != nil {
			return Entry{}, fmt.Errorf("%s: tensor %s: %w", f.Path(), arch.Quote(t.Name), err)
		}
		record.Parameters += uint64(n)
		sampled += min(int64(t.Size), sampleBytes)
	}
	if !budget.allows(f.Path()) {
		return Entry{}, errPostponed
	}
	if budget != nil {
		budget.left -= sampled
	}
	var err error
	record.Id, err = f.QuickID()
	return Entry{Record: record, NoGraph: refusal}, err
}

// markHashOnDemand sets HashOnDemand on the largest files without a graph, so that the others
// together have at most limit bytes.
func markHashOnDemand(entries []Entry, limit int64) {
	var files []*Entry
	for i := range entries {
		if entries[i].NoGraph != nil {
			files = append(files, &entries[i])
		}
	}
	slices.SortStableFunc(files, func(a, b *Entry) int { return cmp.Compare(a.Stamp.Bytes, b.Stamp.Bytes) })
	for _, e := range files {
		limit -= e.Stamp.Bytes
		e.HashOnDemand = limit < 0
	}
}

// WithoutGraph returns the files that have no graph, each with the reason why `distorch deploy`
// cannot use it.
func (l *Listing) WithoutGraph() (out []Skipped) {
	for _, e := range l.Entries {
		if e.NoGraph != nil {
			why := fmt.Errorf("it has no built-in graph, so it runs only through the distorch loader nodes in ComfyUI: %w", errors.Unwrap(e.NoGraph))
			out = append(out, Skipped{Path: e.Path, Err: why, Bytes: e.Stamp.Bytes})
		}
	}
	return out
}
