// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/weights"
)

// pilot asks for forwards as a sampler does: one after another, the same steps for
// every picture.
type pilot struct {
	web          *cluster.Web
	conditioning []byte
	digest       string
	deployments  []string          // one image of each, in turn
	reference    map[stepOf]string // digests of the outputs before any fault
	typical      time.Duration     // of a forward
	plan         []string          // nodes, when the fault came
	waitLimit    time.Duration     // for one forward, refusals that ask to come back included

	gate sync.Mutex // held while a forward begins: whoever has it knows that none does
	mu   sync.Mutex
	now  *flight // nil between steps
	done []flight
}

// stepOf is one step of a deployment's image.
type stepOf struct {
	deployment string
	step       int
}

// flight is one forward.
type flight struct {
	stepOf
	began   time.Time
	took    time.Duration
	digest  string
	attempt int
	refused []string // answers that asked to come back
	resent  int      // without an answer, which may have been on its way
	err     error
}

func random(name string, shape ...int64) (safetensors.Data, error) {
	e := safetensors.Entry{Name: name, DType: tensor.F32, Shape: shape}
	n, err := e.Shape.Bytes(e.DType)
	raw := make([]byte, n)
	weights.Fill(raw, e, weights.Seed, 0)
	return safetensors.Data{Entry: e, Bytes: raw}, err
}

func encoded(metadata map[string]string, all ...safetensors.Data) ([]byte, error) {
	var b bytes.Buffer
	err := safetensors.Encode(&b, all, metadata)
	return b.Bytes(), err
}

func newPilot(ctx context.Context, web *cluster.Web, deployments []string) (*pilot, error) {
	p := &pilot{web: web, waitLimit: time.Minute, deployments: deployments, reference: map[stepOf]string{}}
	m := small()
	text, err := random("context", 1, textTokens, m.Context)
	if err != nil {
		return nil, err
	}
	y, err := random("y", 1, m.Vector)
	if err != nil {
		return nil, err
	}
	if p.conditioning, err = encoded(nil, text, y, safetensors.FromFloat32s("guidance", tensor.Shape{1}, []float32{3.5})); err != nil {
		return nil, err
	}
	sum := sha256.Sum256(p.conditioning)
	p.digest = hex.EncodeToString(sum[:])
	for _, name := range deployments {
		for i := range 2 * steps { // the second image has the typical times
			f := p.forward(ctx, name, "reference", i%steps)
			if f.err != nil {
				return nil, fmt.Errorf("the image without a fault: %w", f.err)
			}
			p.reference[f.stepOf], p.typical = f.digest, f.took
		}
		p.endRun(ctx, "reference")
	}
	return p, nil
}

// endRun ends a run, so that its deployment is idle. It ignores errors: a coordinator that was
// restarted does not know the run, and a run that stays open expires.
func (p *pilot) endRun(ctx context.Context, run string) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	_, _ = p.web.Call(ctx, "DELETE", "/v1/runs/"+run, nil)
}

// forward asks for one until it is answered, as ComfyUI's node pack does: again
// where the answer says so, or where nobody answers.
func (p *pilot) forward(ctx context.Context, deployment, run string, step int) (f flight) {
	f.stepOf, f.began = stepOf{deployment, step}, time.Now()
	p.gate.Lock()
	p.set(&f)
	p.gate.Unlock()
	defer func() {
		f.took = time.Since(f.began)
		p.set(nil)
	}()
	ctx, cancel := context.WithTimeout(ctx, p.waitLimit)
	defer cancel()
	x, err := random(fmt.Sprint("x", step), 1, 16, pixels/8, pixels/8)
	x.Name = "x"
	if err != nil {
		f.err = err
		return f
	}
	body, err := encoded(map[string]string{
		"run": run, "id": fmt.Sprintf("%s-%d-%d", run, step, f.began.UnixNano()), "step": strconv.Itoa(step), "conditioning": p.digest,
		"deadline_ms": strconv.FormatInt(p.waitLimit.Milliseconds(), 10),
	}, x, safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{1 - float32(step)/steps}))
	if err != nil {
		f.err = err
		return f
	}
	for {
		answer, err := p.web.Call(ctx, "POST", "/v1/deployments/"+deployment+"/forward", body)
		if err == nil {
			f.err = f.read(answer)
			return f
		}
		if refused, ok := errors.AsType[*cluster.Refusal](err); ok {
			switch refused.Code {
			case "missing_blobs":
				_, err = p.web.Call(ctx, "PUT", "/v1/blobs/"+p.digest, p.conditioning)
				if err == nil {
					continue
				}
			case "unavailable", "busy":
			default:
				f.err = err
				return f
			}
		} else {
			f.resent++
		}
		f.refused = append(f.refused, err.Error())
		if !backoff.Sleep(ctx, 100*time.Millisecond) {
			f.err = fmt.Errorf("no answer in %v: %w", p.waitLimit, err)
			return f
		}
	}
}

func (f *flight) read(answer []byte) error {
	file, err := safetensors.Parse(bytes.NewReader(answer))
	if err != nil {
		return err
	}
	f.attempt, err = strconv.Atoi(file.Metadata()["attempt"])
	// The header has the times, which differ.
	sum := sha256.Sum256(answer[len(answer)-16*pixels/8*pixels/8*4:])
	f.digest = hex.EncodeToString(sum[:8])
	return err
}

func (p *pilot) set(f *flight) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.now = f
}

// flying says since when a forward is under way; zero: none is.
func (p *pilot) flying() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.now == nil {
		return time.Time{}
	}
	return p.now.began
}

// begin forgets the former trial.
func (p *pilot) begin(plan []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.plan, p.done = plan, nil
}

// fly asks for pictures until it is told to stop; the last forward is finished.
func (p *pilot) fly(ctx context.Context, run string, stop <-chan struct{}) {
	for i := 0; ; i++ {
		f := p.forward(ctx, p.deployments[i/steps%len(p.deployments)], run, i%steps)
		if len(p.deployments) > 1 && f.step == steps-1 {
			p.endRun(ctx, run)
		}
		p.mu.Lock()
		p.done = append(p.done, f)
		p.mu.Unlock()
		select {
		case <-stop:
			return
		case <-ctx.Done():
			return
		case <-time.After(20 * time.Millisecond): // the sampler's own work
		}
	}
}

// landed are the forwards that have ended since the pilot took off.
func (p *pilot) landed() []flight {
	p.mu.Lock()
	defer p.mu.Unlock()
	return append([]flight(nil), p.done...)
}
