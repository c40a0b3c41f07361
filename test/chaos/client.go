// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

const paintedSteps = 8

// painting is one `distorch run`, whose picture the fault comes into.
type painting struct {
	dir    string // of its steps
	done   chan struct{}
	digest string
	told   string // to its user
	err    error
}

// paint starts a run and does not wait for it.
func (w *world) paint(ctx context.Context) (*painting, error) {
	text := filepath.Join(w.dir, "text.safetensors")
	if err := os.WriteFile(text, w.pilot.conditioning, 0o600); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(w.dir, "steps-")
	if err != nil {
		return nil, err
	}
	p := &painting{dir: dir, done: make(chan struct{})}
	cmd := w.c.Prepare(ctx, "run", deployment, "--conditioning", text, "--steps", fmt.Sprint(paintedSteps), "--save-steps", dir, "-o", "json")
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = 10 * time.Second
	var out, complaints bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaints
	if err := w.c.Network.Hosts()[w.setup.clientHost()].Start(cmd); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	go func() {
		defer close(p.done)
		err := cmd.Wait()
		p.told = complaints.String()
		if err != nil {
			p.err = fmt.Errorf("distorch run: %w: %s", err, p.told)
			return
		}
		p.err = p.read(out.Bytes())
	}()
	return p, nil
}

// read takes what the run printed: one picture whose every step was done once.
func (p *painting) read(out []byte) error {
	var answers []struct {
		Steps  []float64 `json:"steps_seconds"`
		Digest string    `json:"digest"`
	}
	if err := json.Unmarshal(out, &answers); err != nil {
		return fmt.Errorf("distorch run printed %.200q: %w", out, err)
	}
	if len(answers) != 1 || len(answers[0].Steps) != paintedSteps {
		return fmt.Errorf("distorch run was asked for one picture of %d steps and printed %s", paintedSteps, out)
	}
	p.digest = answers[0].Digest
	return nil
}

// begun waits until the first step is done.
func (p *painting) begun(ctx context.Context) error {
	return until(ctx, answerWithin, "the first step of distorch run", func(context.Context) (bool, string) {
		all, err := filepath.Glob(filepath.Join(p.dir, "*.latent"))
		select {
		case <-p.done:
			return true, ""
		default:
		}
		return len(all) > 0, fmt.Sprint(err)
	})
}

// finished waits for the picture, stops a run that takes too long, and removes its
// steps.
func (p *painting) finished(within time.Duration, stop func()) error {
	select {
	case <-p.done:
	case <-time.After(within):
		stop()
		<-p.done
		p.err = fmt.Errorf("distorch run has no picture %v after all was well again: %w", within, p.err)
	}
	return errors.Join(p.err, os.RemoveAll(p.dir))
}
