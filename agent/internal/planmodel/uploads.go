// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"context"
	"errors"

	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// OpenUploads opens the uploaded files of a recorded model that the given stages read, and downloads
// those that the node lacks. Model.Progress counts each file when it is complete.
func (o *Opener) OpenUploads(ctx context.Context, p *pb.Plan, m *Model, seats []store.Seat) error {
	joined, isRecorded := m.Checkpoint.File.(*joinedFile)
	if !isRecorded {
		return nil
	}
	sizes := countReadBytes(m.Table, seats)
	var wanted []int
	var done, total uint64
	for i, file := range p.Recorded.Files {
		if file.Brought && sizes[i] > 0 {
			wanted, total = append(wanted, i), total+sizes[i]
		}
	}
	defer m.download.Store(nil)
	for _, i := range wanted {
		m.download.Store(&pb.WeightsCopy{CopiedBytes: done, TotalBytes: total, From: []string{"the coordinator"}})
		file := p.Recorded.Files[i]
		upload := &pb.LoRA{Id: file.Id, Name: file.Name, Brought: true}
		f, stamp, end, err := o.Files.OpenLoRA(ctx, upload)
		if err != nil {
			return err
		}
		m.closers = append(m.closers, func() error { return errors.Join(f.Close(), end()) })
		cached := o.Tensors.Wrap(f, file.Id, identifyLoRA(upload, stamp), overwritesWeights(p, m.Table))
		joined.files[i], m.Checkpoint.Stamp = cached, append(m.Checkpoint.Stamp, stamp...)
		done += sizes[i]
	}
	return nil
}

// countReadBytes returns the bytes that stages read from each file of a table.
func countReadBytes(t *recording.Table, seats []store.Seat) []uint64 {
	sizes := make([]uint64, len(t.Files))
	for _, s := range seats {
		for k, part := range t.Parts {
			isOwnBlock := k > int(s.FirstBlock) && k <= int(s.FirstBlock+s.Blocks)
			if !isOwnBlock && !(k == 0 && s.Head) && !(k == len(t.Parts)-1 && s.Tail) {
				continue
			}
			for _, i := range part.Weights {
				w := &t.Weights[i]
				bytes, _ := w.Shape.Bytes(w.Stored) // the load reports an invalid shape
				sizes[w.File] += uint64(max(bytes, 1))
			}
		}
	}
	return sizes
}
