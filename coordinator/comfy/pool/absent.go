// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
)

// The pool remembers the node classes and files of each registered worker, in memory and in the blob store. A
// prompt that only an absent worker can run is thus valid, and waits. A remembered worker is a *worker that is
// never live and never modified.

const (
	// removedLifetime is how long a removed worker is remembered while others are registered, so that it can
	// return under another name or URL.
	removedLifetime = 10 * time.Minute
	// rememberInterval is the time between two expiries, and between two attempts to use the blob store.
	rememberInterval = 10 * time.Second
)

// absentState holds the remembered workers. The pool's lock guards it, and its maps are by name.
type absentState struct {
	workers  map[string]*worker
	removed  map[string]time.Time // when a remembered worker was first seen unregistered
	unsaved  map[string][]byte    // encoded descriptions for the blob store; nil deletes one
	wake     chan struct{}        // holds a token when unsaved has grown
	isLoaded bool                 // the descriptions of earlier processes have been read
}

func newAbsentState() absentState {
	return absentState{workers: map[string]*worker{}, removed: map[string]time.Time{}, unsaved: map[string][]byte{}, wake: make(chan struct{}, 1)}
}

// Undescribed implements comfy.Backend.
func (p *Pool) Undescribed() (names []string, isAnyKnown bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for name, w := range p.workers {
		if w.classes == nil && !w.registration.Scaled && p.absent.workers[name] == nil {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names, len(p.knownWorkersLocked()) > 0
}

// IsLoaded reports whether the pool has read the workers that an earlier process remembered.
func (p *Pool) IsLoaded() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.absent.isLoaded
}

// knownWorkersLocked returns the workers whose node classes are offered. The connected ones come first. The others
// stand for workers that are absent or whose node pack is disconnected, and for the scaled workers while none of
// them is connected. The lock is held.
func (p *Pool) knownWorkersLocked() []*worker {
	out := p.liveWorkersLocked()
	if p.cachedWorker != nil && !slices.ContainsFunc(out, func(w *worker) bool { return w.registration.Scaled }) {
		out = append(out, p.cachedWorker)
	}
	for _, name := range slices.Sorted(maps.Keys(p.absent.workers)) {
		if known, w := p.absent.workers[name], p.workers[name]; w == nil || !w.live || w.digest != known.digest {
			out = append(out, known)
		}
	}
	return out
}

// hasDisconnectedPack reports whether the worker's node pack lists no model of the cluster because it cannot ask.
func (w *worker) hasDisconnectedPack() bool {
	return menuProblemOf(w.classes[w.pool.cfg.Loader].raw) != problemNone
}

// remember records the description of a worker if it has changed. The models that a node pack has listed
// stay on record while that pack is disconnected. The lock is held.
func (p *Pool) remember(w *worker, objectInfo []byte) {
	name := w.registration.Name
	if w.registration.Scaled || p.workers[name] != w {
		return
	}
	if old := p.absent.workers[name]; old != nil && (old.describesSame(w) || w.hasDisconnectedPack() && !old.hasDisconnectedPack()) {
		return
	}
	p.absent.workers[name] = w.copyDescription(Registration{Name: name})
	p.invalidateClasses()
	if encoded, err := w.encodeDescription(objectInfo); err == nil && p.cfg.Blobs != nil {
		p.absent.unsaved[name] = encoded
		wakeReceiver(p.absent.wake)
	}
}

// explainAbsence returns why a prompt waits that only the known workers can run. able are the workers on which it
// could start. The result is nil if it only waits for a scaled worker to start. The lock is held.
func (p *Pool) explainAbsence(able []*worker, plan *cutPlan) error {
	if plan != nil {
		able = slices.DeleteFunc(p.knownWorkersLocked(), func(w *worker) bool {
			return !slices.ContainsFunc(plan.parts, func(part cut.Part) bool { return slices.Contains(part.Workers, w.registration.Name) })
		})
	}
	var causes []string
	for _, known := range able {
		name := known.registration.Name
		switch w := p.workers[name]; {
		case known == p.cachedWorker:
			return nil
		case known.live:
		case w == nil:
			causes = append(causes, "worker "+name+" was removed")
		case !w.live:
			causes = append(causes, "worker "+name+" does not answer")
		default:
			causes = append(causes, "the node pack of worker "+name+" is not connected to the cluster")
		}
	}
	return absenceError(cmp.Or(strings.Join(causes[:min(len(causes), maxMissing)], ", "), "the workers are connecting"))
}

// absenceError is the reason why a valid prompt waits for absent workers. It matches comfy.ErrBusy.
type absenceError string

func (e absenceError) Error() string { return string(e) }
func (absenceError) Unwrap() error   { return comfy.ErrBusy }

// keepDescriptions loads the remembered workers, and then stores and expires them until ctx ends.
func (p *Pool) keepDescriptions(ctx context.Context) {
	for p.cfg.Blobs != nil {
		err := p.loadDescriptions(ctx)
		if err != nil && ctx.Err() == nil {
			p.log.Warn("cannot read the node classes of absent comfyui workers", "error", err)
		}
		if !errors.Is(err, blobstore.ErrUnreachable) || !backoff.Sleep(ctx, rememberInterval) {
			break
		}
	}
	p.mu.Lock()
	p.absent.isLoaded = true
	p.invalidateClasses()
	p.notify()
	p.mu.Unlock()
	t := time.NewTicker(rememberInterval)
	defer t.Stop()
	for {
		select {
		case <-p.absent.wake:
		case <-t.C:
			p.forgetRemoved(time.Now())
		case <-ctx.Done():
			return
		}
		p.saveDescriptions(ctx)
	}
}

// forgetRemoved forgets the workers that have been unregistered for removedLifetime. While no registered worker is
// known, it forgets none.
func (p *Pool) forgetRemoved(now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	a := &p.absent
	hasOthers := slices.ContainsFunc(p.knownWorkersLocked(), func(w *worker) bool { return w.registration.Scaled || p.workers[w.registration.Name] != nil })
	for name := range a.workers {
		switch since, ok := a.removed[name]; {
		case p.workers[name] != nil:
			delete(a.removed, name)
		case !ok:
			a.removed[name] = now
		case hasOthers && now.Sub(since) >= removedLifetime:
			delete(a.workers, name)
			delete(a.removed, name)
			if p.cfg.Blobs != nil {
				a.unsaved[name] = nil
			}
			p.invalidateClasses()
			p.notify()
		}
	}
}

// descriptionKey returns the blob key of a worker. It is a hash, because names may differ only in case.
func descriptionKey(name string) string {
	return fmt.Sprintf("%s%.16x", blobstore.WorkerPrefix, sha256.Sum256([]byte(name)))
}

// saveDescriptions writes the unsaved descriptions. The next call repeats the writes that fail.
func (p *Pool) saveDescriptions(ctx context.Context) {
	p.mu.Lock()
	unsaved := p.absent.unsaved
	p.absent.unsaved = map[string][]byte{}
	p.mu.Unlock()
	for name, encoded := range unsaved {
		if err := p.saveDescription(ctx, descriptionKey(name), encoded); err != nil {
			p.log.Debug("cannot store the node classes of a comfyui worker", "worker", name, "error", err)
			p.mu.Lock()
			if _, isReplaced := p.absent.unsaved[name]; !isReplaced {
				p.absent.unsaved[name] = encoded
			}
			p.mu.Unlock()
		}
	}
}

// saveDescription stores a description with gzip, whose checksum reveals damage. It deletes the blob if encoded is nil.
func (p *Pool) saveDescription(ctx context.Context, key string, encoded []byte) error {
	if encoded == nil {
		return p.cfg.Blobs.Delete(ctx, key)
	}
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	_, err := z.Write(encoded)
	if err := errors.Join(err, z.Close()); err != nil {
		return err
	}
	return blobstore.PutBytes(ctx, p.cfg.Blobs, key, compressed.Bytes())
}

// loadDescriptions reads the stored descriptions. It skips damaged ones, which their workers will replace.
func (p *Pool) loadDescriptions(ctx context.Context) error {
	return p.cfg.Blobs.List(ctx, blobstore.WorkerPrefix, func(blob blobstore.Info) error {
		if blob.Key == descriptionKey(homesName) {
			err := p.loadHomes(ctx)
			if err != nil && !blobstore.IsOutage(ctx, err) {
				p.log.Error("cannot read which comfyui workers hold the state of node packs; they are chosen again", "blob", blob.Key, "error", err)
				return nil
			}
			return err
		}
		stored, err := p.loadDescription(ctx, blob.Key)
		if err != nil {
			if blobstore.IsOutage(ctx, err) {
				return err
			}
			p.log.Warn("cannot read the node classes of a comfyui worker", "blob", blob.Key, "error", err)
			return nil
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		name := stored.registration.Name
		if newer := p.absent.workers[name]; newer == nil || newer.hasDisconnectedPack() && !stored.hasDisconnectedPack() {
			p.absent.workers[name] = stored
			delete(p.absent.unsaved, name)
		}
		return nil
	})
}

func (p *Pool) loadDescription(ctx context.Context, key string) (*worker, error) {
	encoded, err := p.readCompressed(ctx, key)
	if err != nil {
		return nil, err
	}
	return p.decodeDescription(encoded)
}

// readCompressed returns the content of a blob that saveDescription has written.
func (p *Pool) readCompressed(ctx context.Context, key string) ([]byte, error) {
	compressed, err := blobstore.GetBytes(ctx, p.cfg.Blobs, key)
	if err != nil {
		return nil, err
	}
	z, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(z, maxInfoBytes+maxResponseBytes))
}
