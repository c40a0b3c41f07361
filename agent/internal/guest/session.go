// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/model/tensor"
)

// Stream is a client's connection to a guest child.
type Stream struct {
	Client string // name, as a coordinator has authenticated it
	Device string
	// Accept is called once the child has started, before anything is written to Output.
	Accept func() error
	// Input has the client's frames. Closing it must make a Read return.
	Input  io.ReadCloser
	Output io.Writer
}

// session is one child with its stream.
type session struct {
	host     *Host
	cfg      *Config
	client   string
	device   string
	stop     context.CancelCauseFunc // kills the child; the first cause counts
	released chan struct{}           // closed when the device is free again
	needsGPU chan struct{}           // holds a token when Config.FreeGPU is due

	mu     sync.Mutex
	usage  sharing.GuestUsage // since takeUsage
	endJob func()             // nil while the child is not working
}

// Serve runs a child until it exits, is stopped, or ctx ends. It returns an *Error if it refuses the stream.
func (h *Host) Serve(ctx context.Context, stream Stream) error {
	if err := h.CheckConsent(stream.Client); err != nil {
		return err
	}
	running, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	s := &session{
		host: h, cfg: &h.cfg, client: stream.Client, device: stream.Device, stop: stop,
		released: make(chan struct{}), needsGPU: make(chan struct{}, 1),
	}
	gpu, err := h.acquire(ctx, s)
	if err != nil {
		return err
	}
	if err := h.checkRAM(); err != nil { // An earlier child on this device has freed its RAM by now.
		h.release(s)
		return err
	}
	var p *process
	scratch, err := makeScratch(h.cfg.Dir)
	if err == nil {
		p, err = startProcess(running, h.cfg.Command, func() {
			stop(errExited)
			h.release(s)
		})
	}
	if err != nil {
		h.release(s)
		s.deleteScratch(scratch)
		if running.Err() != nil {
			return &Error{Busy, context.Cause(running).Error()}
		}
		return &Error{NoComfyUI, fmt.Sprintf("%s cannot start its ComfyUI for jobs: %v; start ComfyUI there once, "+
			"or correct agent.direct_jobs.command", h.cfg.NodeName, err)}
	}
	defer p.stdout.Close()
	defer context.AfterFunc(ctx, func() { _ = p.stdout.Close() })() // A wrapper's own child may keep the pipe open.
	h.cfg.Log.Info("guest child started", "client", s.client, "device", s.device)
	go h.watchRAM(running, stop)
	s.requestGPU()
	err = s.run(running, p, &relay{toChild: p.stdin}, stream, map[string]any{
		"type": "host", "scratch": scratch, "gpu": gpu, "secret_files": append([]string{}, h.cfg.SecretFiles...),
		"allows_all_nodes": h.cfg.AllowsAllNodes, "kernel_cache": s.findKernelCache(),
	})
	s.deleteScratch(scratch)
	cause := context.Cause(running)
	h.cfg.Log.Info("guest child ended", "client", s.client, "device", s.device, "reason", cause, "exit_code", p.exitCode)
	if p.exitCode > 0 { // The client gets no output, which has the owner's folders and node packs.
		h.cfg.Log.Warn("guest child failed", "device", s.device, "output", p.stderr.listLines())
	}
	reason, hasReason := errors.AsType[*Error](cause)
	if !hasReason || errors.Is(err, errCutOff) {
		return nil
	}
	frame, err := encodeControl(map[string]any{
		"type": "closed", "code": reason.Code, "message": reason.Message, "exit_code": p.exitCode,
	})
	if err == nil {
		_, err = stream.Output.Write(frame)
	}
	return err
}

// findKernelCache returns the absolute path of the folder for this device's kernels, or "" if no compiler may run.
func (s *session) findKernelCache() string {
	dir, err := filepath.Abs(s.cfg.KernelsDir)
	if !s.cfg.AllowsAllNodes || s.cfg.KernelsDir == "" || err != nil {
		return ""
	}
	return filepath.Join(dir, strings.ReplaceAll(s.device, ":", "-"))
}

var errExited = &Error{Exited, "the guest child has exited"}

// run relays the frames, and returns when the child has exited. The error is that of the frames to the client.
func (s *session) run(ctx context.Context, p *process, r *relay, stream Stream, greeting map[string]any) error {
	var workers sync.WaitGroup
	defer func() {
		<-p.exited
		workers.Wait()
		s.recordUsage(false, 0)
	}()
	if err := stream.Accept(); err != nil {
		s.stop(err)
		return err
	}
	files := s.cfg.NewFiles()
	defer files.Release()
	workers.Go(func() {
		defer stream.Input.Close()
		for ctx.Err() == nil {
			select {
			case <-s.needsGPU:
				s.cfg.FreeGPU(ctx)
			case <-ctx.Done():
			}
		}
	})
	s.stopAfter(r.sendControl(greeting))
	workers.Go(func() {
		s.stopAfter(r.copyFromClient(stream.Input, func() { s.stop(&Error{Stalled, errStalled.Error()}) }))
	})
	err := copyFromChild(stream.Output, p.stdout, func(message childControl) error {
		if message.Type == "find" {
			return r.sendControl(map[string]any{"type": "paths", "paths": files.Find(message.Digests)})
		}
		s.recordUsage(message.IsWorking, tensor.Bytes(message.GPUBytes))
		return nil
	})
	if errors.Is(err, errProtocol) {
		s.stopAfter(err)
	}
	select {
	case <-ctx.Done():
	case <-time.After(exitTimeout):
		s.stop(errExited)
	}
	return err
}

// stopAfter ends the child after an error of the relay. A child that no longer reads is left to exit by itself.
func (s *session) stopAfter(err error) {
	switch {
	case errors.Is(err, errProtocol):
		s.stop(&Error{Protocol, err.Error()})
	case err != nil && !errors.Is(err, errNotReading):
		s.stop(err)
	}
}

func (s *session) requestGPU() {
	select {
	case s.needsGPU <- struct{}{}:
	default:
	}
}

// recordUsage counts a child's work and memory.
func (s *session) recordUsage(isWorking bool, gpuBytes tensor.Bytes) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.usage.Add(gpuBytes)
	switch {
	case isWorking && s.endJob == nil:
		s.endJob = s.cfg.BeginJob()
		s.usage.HasWorked = true
		s.requestGPU()
	case !isWorking && s.endJob != nil:
		s.endJob()
		s.endJob = nil
	}
}

func (s *session) takeUsage() *sharing.GuestUsage {
	s.mu.Lock()
	defer s.mu.Unlock()
	usage := s.usage
	s.usage = sharing.GuestUsage{HasWorked: s.endJob != nil}
	return &usage
}

// makeScratch creates an empty folder in dir, and returns its absolute path.
func makeScratch(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	return os.MkdirTemp(dir, "child-")
}

func (s *session) deleteScratch(path string) {
	if err := os.RemoveAll(path); err != nil {
		s.cfg.Log.Warn("cannot delete a guest child's scratch folder; the agent's next start does", "error", err)
	}
}
