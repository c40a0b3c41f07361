// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

const (
	// timesKey is the blob of the learned times.
	timesKey = "times/learned.json"
	// timesTimeout limits one read or write of that blob.
	timesTimeout = 3 * time.Second
	// maxPreviewBytes limits the preview that is kept of each running prompt.
	maxPreviewBytes = 4 << 20
)

// activeRun is the progress of a prompt on a worker. driver.mu guards it. All times come from the
// coordinator's clock. The timestamps in a worker's frames are ignored, because its clock may be wrong.
type activeRun struct {
	worker  string
	started time.Time
	timing  *schedule.Run
	// isComplete is false if the measurement does not cover one whole prompt on this worker.
	isComplete  bool
	step, steps int
	previews    int
	preview     previewImage
}

type previewImage struct {
	contentType string
	content     []byte
}

// startTiming begins to measure a prompt. shared is as in Candidate. driver.mu is held.
func (q *queue) startTiming(e *entry, shared string, isComplete bool) {
	now, worker := time.Now(), e.lease.Worker()
	e.active = &activeRun{worker: worker, started: now, timing: q.times.Begin(worker, shared, e.work, now), isComplete: isComplete}
}

// stopTiming ends the measurement, learns from it if the prompt succeeded, and corrects the client's
// fair share. driver.mu is held.
func (q *queue) stopTiming(e *entry, succeeded bool) {
	a, now := e.active, time.Now()
	if a == nil {
		return
	}
	e.active = nil
	e.workerTime += now.Sub(a.started)
	q.times.Finish(a.timing, now, succeeded && a.isComplete)
	if e.plan != nil { // an adopted prompt has never waited
		q.order.Settle(e.plan, a.timing, now)
	}
	q.hasNewTimes = q.hasNewTimes || succeeded
}

// withActive calls update under driver.mu if the prompt is still being measured.
func (r *run) withActive(update func(*activeRun)) {
	r.update(func() {
		if r.e.active != nil {
			update(r.e.active)
		}
	})
}

// observeFrame measures a worker's text frame.
func (r *run) observeFrame(kind string, data jsontext.Value) {
	switch kind {
	case "executing":
		r.withActive(func(a *activeRun) { a.step, a.steps = 0, 0 })
	case "progress":
		var p struct {
			Node       string
			Value, Max float64
		}
		if now := time.Now(); json.Unmarshal(data, &p) == nil && p.Value >= 0 && p.Value <= p.Max && p.Max < 1<<31 {
			r.withActive(func(a *activeRun) {
				a.step, a.steps = int(p.Value), int(p.Max)
				a.timing.Progress(p.Node, a.step, a.steps, now)
			})
		}
	case "execution_cached":
		classes := cachedClasses(r.body.prompt.Graph, data)
		r.withActive(func(a *activeRun) {
			for _, class := range classes {
				a.timing.Cached(class)
			}
		})
	}
}

// cachedClasses returns the classes of the nodes that an execution_cached frame lists.
func cachedClasses(graph, data []byte) (classes []string) {
	var cached struct{ Nodes []string }
	var nodes map[string]struct {
		Class string `json:"class_type"`
	}
	if json.Unmarshal(data, &cached) != nil || len(cached.Nodes) == 0 || json.Unmarshal(graph, &nodes) != nil {
		return nil
	}
	for _, id := range cached.Nodes {
		classes = append(classes, nodes[id].Class)
	}
	return classes
}

// keepPreview remembers the image of a well-formed binary frame, if it is a preview.
func (r *run) keepPreview(frame []byte) {
	if len(frame) > maxPreviewBytes {
		return
	}
	switch binary.BigEndian.Uint32(frame) {
	case eventPreviewDescribe:
		frame = plainPreview(frame)
	case eventPreview:
	default:
		return
	}
	image := previewImage{"image/jpeg", frame[8:]}
	if binary.BigEndian.Uint32(frame[4:]) == formatPNG {
		image.contentType = "image/png"
	}
	r.withActive(func(a *activeRun) { a.preview, a.previews = image, a.previews+1 })
}

// loadTimes reads the times that an earlier dispatcher learned. It must run before the first prompt
// starts. Times that cannot be read are learned again.
func (d *dispatcher) loadTimes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, timesTimeout)
	defer cancel()
	data, err := blobstore.GetBytes(ctx, d.blobs, timesKey)
	var times *schedule.Times
	if err == nil {
		times, err = schedule.DecodeTimes(data)
	}
	if err != nil {
		if !errors.Is(err, blobstore.ErrNotFound) && !errors.Is(err, context.Canceled) {
			d.log.Warn("cannot read the learned times of prompts; measuring them again", "blob", timesKey, "error", err)
		}
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	*d.queue.times = *times
}

// saveTimes writes the learned times if they have changed. It also works after ctx has ended.
func (d *dispatcher) saveTimes(ctx context.Context) {
	d.mu.Lock()
	if !d.queue.hasNewTimes {
		d.mu.Unlock()
		return
	}
	times := d.queue.times.Clone()
	d.queue.hasNewTimes = false
	d.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timesTimeout)
	defer cancel()
	data, err := times.Encode()
	if err == nil {
		err = blobstore.PutBytes(ctx, d.blobs, timesKey, data)
	}
	if err != nil { // the next finished prompt causes another attempt
		d.log.Warn("cannot save the learned times of prompts", "blob", timesKey, "error", err)
	}
}
