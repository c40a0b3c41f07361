// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/dynamic"
)

// maxMissing limits the number of items that an error lists.
const maxMissing = 20

// missing returns the classes, files and inputs that a worker lacks for a prompt. The lock is held.
func (p *Pool) missing(w *worker, d *demand) (out []string) {
	for _, c := range d.Classes {
		if _, ok := w.classes[c]; ok || p.replacesClass(w, d, c) {
			continue
		}
		if _, ok := w.replacement(c); !ok {
			out = append(out, c)
		}
	}
	for _, c := range d.Choices {
		if len(out) >= maxMissing {
			return out[:maxMissing]
		}
		if why, ok := p.acceptsChoice(w, d, c); !ok {
			lack := c.Class + "." + c.Input + "=" + c.Value
			if why != "" {
				lack += " (" + why + ")"
			}
			out = append(out, lack)
		}
	}
	out = append(out, p.lackedByNodes(w, d)...)
	out = append(out, p.lackedState(w, d)...)
	if len(d.Handled) > 0 && !w.hasOwnPack() {
		out = append(out, lackedHandlerControl)
	}
	return out[:min(len(out), maxMissing)]
}

// replacesClass reports whether the node pack's loader or a stock class can replace every node of a class. The lock
// is held.
func (p *Pool) replacesClass(w *worker, d *demand, class string) bool {
	if !isLoader(class) {
		return false
	}
	v := d.view(p, w)
	return len(v.graph.ids) > 0 && !slices.ContainsFunc(v.graph.ids, func(id string) bool {
		if v.graph.nodes[id].class != class {
			return false
		}
		at := p.placeLoader(v, id)
		return at.inputs == nil && !at.hasOwnFile
	})
}

// acceptsChoice reports whether a worker accepts a menu value: it lists the value, receives the file, or runs the model on
// the cluster. why may explain a refusal. The lock is held.
func (p *Pool) acceptsChoice(w *worker, d *demand, c comfy.Choice) (why string, ok bool) {
	class, there := w.classes[c.Class]
	if !there {
		return "", true // the class itself is missing
	}
	in, isDeclared := class.inputs[c.Input]
	if !isDeclared && class.tree != nil {
		in = class.inputsOf(d.parsed().nodes[c.Node])[c.Input]
	}
	if in.isUpload || c.File {
		return "", p.canLoad(w, c.Value, d.isBound(c))
	}
	if _, listed := in.findOption(c.Value); listed || in.options == nil {
		return "", true
	}
	l, isPart := partLoaderOf(c.Class)
	if l.input == c.Input || isPart && slices.Contains(l.files, c.Input) {
		at := p.placeLoader(d.view(p, w), c.Node)
		return at.reason, at.inputs != nil
	}
	return "", false
}

// findWorkers lists the connected workers that can run a prompt, or the first part of a split one. If there is none,
// the error is a *comfy.NoWorkerError unless an absent worker can run it. The lock is held.
func (p *Pool) findWorkers(pr *comfy.Prompt) ([]*worker, error) {
	live := p.liveWorkersLocked()
	able, _, err := p.findStart(pr, live)
	if err == nil {
		return able, nil
	}
	known := p.knownWorkersLocked()
	if len(known) == len(live) {
		return nil, err
	}
	able, plan, err := p.findStart(pr, known)
	if err != nil {
		return nil, err
	}
	return nil, p.explainAbsentHome(pr, p.explainAbsence(able, plan))
}

// findWhole lists those of the workers that have all classes and files of a prompt. If there is none, the error lists
// the missing items of the closest match. The lock is held.
func (p *Pool) findWhole(pr *comfy.Prompt, workers []*worker) (able []*worker, err error) {
	d := &demand{Prompt: pr}
	var fewest []string
	for i, w := range workers {
		lacks := p.missing(w, d)
		if len(lacks) == 0 {
			able = append(able, w)
		}
		if i == 0 || len(lacks) < len(fewest) {
			fewest = lacks
		}
	}
	if len(able) == 0 {
		return nil, &comfy.NoWorkerError{Classes: fewest}
	}
	return able, nil
}

// Check implements comfy.Backend.
func (p *Pool) Check(pr *comfy.Prompt) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, err := p.findWorkers(pr); !errors.Is(err, comfy.ErrBusy) {
		return err
	}
	return nil
}

// isFree reports whether a worker can take a prompt now. The lock is held.
func (w *worker) isFree() bool {
	return w.live && w.lease == nil && w.stuck == "" && !w.closing && w.pool.adoptions[w.registration.Name] == 0
}

// newLease reserves the free worker w. The lock is held.
func (p *Pool) newLease(w *worker, pr *comfy.Prompt) *lease {
	if names := modelNames(pr); names != nil {
		w.loaded = names
	}
	p.leases++
	w.used = p.leases
	w.prompts++
	w.lease = &lease{
		pool: p, worker: w, prompt: pr, whole: pr, session: w.session,
		frames: make(chan frame, 4096), dequeued: make(chan struct{}, 1), done: make(chan struct{}), woken: make(chan struct{}, 1), stopping: make(chan struct{}, 1), halted: make(chan struct{}),
	}
	return w.lease
}

// lease is one worker held for one prompt.
type lease struct {
	pool   *Pool
	worker *worker
	prompt *comfy.Prompt
	whole  *comfy.Prompt // the client's prompt, of which prompt may be a part

	frames      chan frame
	queuedBytes atomic.Int64  // bytes in frames
	dequeued    chan struct{} // holds a token when a frame was taken
	done        chan struct{} // closed by Release
	woken       chan struct{} // holds a token when the worker's connection changed
	stopping    chan struct{} // holds a token when the prompt is to be interrupted
	halted      chan struct{} // closed by the first interrupt

	mu          sync.Mutex
	id          string // of the prompt on the worker
	interrupted bool
	released    bool

	session int // of the worker's connection when the prompt was submitted

	// client is the client id under which the prompt was submitted. Only the run changes it, under the pool's lock.
	client string

	// avoidsCollisions is true while the run has tagged all its file names, or waits to start. The pool's lock guards it.
	avoidsCollisions bool

	// hashing has the model files whose digests the run waits for, or is nil. The pool's lock guards it.
	hashing []string
}

// Worker implements comfy.Lease.
func (l *lease) Worker() string { return l.worker.registration.Name }

// IsCut implements comfy.Lease.
func (*lease) IsCut() bool { return false }

// Interrupt implements comfy.Lease.
func (l *lease) Interrupt() {
	l.mu.Lock()
	if !l.interrupted {
		l.interrupted = true
		close(l.halted)
	}
	l.mu.Unlock()
	wakeReceiver(l.stopping)
}

// Release implements comfy.Lease.
func (l *lease) Release() {
	l.mu.Lock()
	again := l.released
	l.released = true
	l.mu.Unlock()
	if again {
		return
	}
	close(l.done)
	p := l.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	l.worker.lease = nil
	l.worker.rememberPrompt(l.promptID())
	p.notify()
}

func (l *lease) wake() { wakeReceiver(l.woken) }

// enqueueFrame queues a frame for the run. It blocks while the queue is full, because a run reads no frames while it
// copies a file. It fails only if ctx ends.
func (l *lease) enqueueFrame(ctx context.Context, f frame) error {
	n := int64(len(f.body))
	for l.queuedBytes.Load() > 0 && l.queuedBytes.Load()+n > maxFrame {
		select {
		case <-l.dequeued:
		case <-l.done:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	l.queuedBytes.Add(n)
	select {
	case l.frames <- f:
	case <-l.done:
	case <-ctx.Done():
		return ctx.Err()
	}
	return nil
}

// releaseFrame frees a frame's space in the queue.
func (l *lease) releaseFrame(f frame) {
	l.queuedBytes.Add(-int64(len(f.body)))
	wakeReceiver(l.dequeued)
}

// wakeReceiver wakes the receiver of a channel with capacity 1. It never blocks.
func wakeReceiver(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (l *lease) promptID() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.id
}

func (l *lease) isInterrupted() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.interrupted
}

// parseAnnotated returns the file that a loader's input names, such as "sub/name.png [output]".
// The result is not valid if the input names no file.
func parseAnnotated(value string) file {
	f, _ := comfy.ParseFileName(value, kindInput) //nolint:errcheck // Check reports the same error
	return f
}

// formatAnnotated is the inverse of parseAnnotated. It appends the type only if like has one.
func formatAnnotated(f file, like string) string {
	out := f.Name
	if f.Subfolder != "" {
		out = f.Subfolder + "/" + out
	}
	if strings.HasSuffix(like, "]") {
		out += " [" + f.Type + "]"
	}
	return out
}

// listedFiles returns the input files that a worker's nodes offer.
func listedFiles(classes map[string]class) map[string]bool {
	out := map[string]bool{}
	add := func(in input) {
		for _, f := range in.files {
			out[f] = true
		}
	}
	for _, c := range classes {
		for _, in := range c.inputs {
			add(in)
		}
		c.tree.Walk(func(_ string, in dynamic.Input[input]) { add(in.Spec) })
	}
	return out
}
