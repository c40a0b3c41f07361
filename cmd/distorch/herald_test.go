// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/nodename"
)

func TestAfterJoiningFitsATerminal(t *testing.T) {
	for line := range strings.Lines(afterJoining) {
		if len(line) > 81 {
			t.Errorf("%q is wider than a terminal", line)
		}
	}
}

// TestNext: what is to be typed next fits what there is and a terminal, and the program
// takes it.
func TestNext(t *testing.T) {
	for name, tc := range map[string]struct {
		situation
		want []string
	}{
		"models": {situation{coordinator: "127.0.0.1:7801", nodes: []string{"a"}, models: []string{"flux1-dev", "b", "c", "d", "e"}, number: "192.168.1.10"}, []string{
			"Models: flux1-dev, b, c, and 2 more.", "distorch deploy flux1-dev --model flux1-dev --wait", "  --address 192.168.1.10", "token create --client comfyui",
		}},
		"odd name":    {situation{coordinator: "127.0.0.1:7801", models: []string{"sub/Flux 1 (dev)"}}, []string{"deploy Flux-1--dev --model 'sub/Flux 1 (dev)'"}},
		"deployments": {situation{coordinator: "192.168.1.10:7801", models: []string{"x"}, deployments: []string{"flux"}}, []string{"Deployed: flux.", "distorch status", "distorch agent --join-file token.txt --comfyui ~/ComfyUI"}},
		"no folder":   {situation{coordinator: "localhost:7801", nodes: []string{"a"}}, []string{"--models DIR, or --comfyui DIR", "--address IP"}},
		"no model":    {situation{coordinator: "[::1]:7801", nodes: []string{"a"}, folders: true, comfyUI: "/opt/ui"}, []string{"put .safetensors", "distorch comfy install /opt/ui"}},
		"no agent":    {situation{coordinator: "10.0.0.1:7801", folders: true}, []string{"token create --out token.txt"}},
	} {
		tc.command = "distorch"
		text := tc.next()
		if len(tc.nodes) == 0 && strings.Contains(text, "No model yet") {
			t.Errorf("%s: models are asked for where no agent looks for them:\n%s", name, text)
		}
		for _, want := range tc.want {
			if !strings.Contains(text, want) {
				t.Errorf("%s: no %q in\n%s", name, want, text)
			}
		}
		for line := range strings.Lines(text) {
			if len(line) > 81 {
				t.Errorf("%s: %q is wider than a terminal", name, line)
			}
			line, _, _ = strings.Cut(strings.TrimSpace(line), "   ")
			args, is := strings.CutPrefix(line, "distorch ")
			if !is {
				continue
			}
			root := newRoot(&app{})
			cmd, rest, err := root.Find(strings.Fields(args))
			if err != nil || cmd == root {
				t.Errorf("%s: %s: %v", name, line, err)
			} else if err := cmd.ParseFlags(rest); err != nil {
				t.Errorf("%s: %s: %v", name, line, err)
			}
		}
	}
}

func TestPlainLog(t *testing.T) {
	var b bytes.Buffer
	log := slog.New(plainLog{progress: output.NewProgress(&b)})
	log.Info("nothing new")
	log.Warn("device not used", "device", "cuda:0", "reason", errors.New("it\nis\x1b full"))
	log.With("node_id", "n-1").WithGroup("x").Error("lost", "y", 2)
	log.Warn("plain")
	event.Record{Event: event.NodeChanged{On: nodename.Of("b", ""), Change: event.NodeLeft}}.Log(log)
	want := "distorch: warning: device not used: device cuda:0, reason it is? full\ndistorch: error: lost: node id n-1, x.y 2\ndistorch: warning: plain\ndistorch: warning: node b left\n"
	if diff := cmp.Diff(want, b.String()); diff != "" {
		t.Error(diff)
	}
}

// Ctrl-C is how a machine is meant to end, also while it starts; a fault is none.
func TestTold(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	fault := errors.New("the disk is full")
	if err := told(ctx, context.Canceled); err == nil {
		t.Error("nobody told it to end")
	}
	cancel(interruptedError{os.Interrupt})
	if err := errors.Join(told(ctx, fmt.Errorf("measure linear: %w", ctx.Err())), told(ctx, context.Cause(ctx)), told(ctx, nil)); err != nil {
		t.Error(err)
	}
	if !errors.Is(told(ctx, fault), fault) {
		t.Error("a fault is gone")
	}
}

// A service that finds its machine without its address or its models is started again
// by the system, which leaves one that ends with code 2 alone; a person is told at once.
func TestServiceIsStartedAgain(t *testing.T) {
	missing := usage(errors.New("192.168.1.10 is no address of this machine"))
	for _, tc := range []struct {
		service bool
		err     error
		code    int
	}{
		{true, missing, exitFailure},
		{false, missing, exitUsage},
		{true, interruptedError{os.Interrupt}, exitInterrupted},
		{true, nil, exitOK},
	} {
		if got := exitCode((&herald{service: tc.service}).again(tc.err)); got != tc.code {
			t.Errorf("service %v, %v: code %d, want %d", tc.service, tc.err, got, tc.code)
		}
	}
}

func TestSince(t *testing.T) {
	now := time.Date(2026, 3, 2, 10, 0, 0, 0, time.UTC)
	for want, at := range map[string]time.Time{
		" since 09:58": now.Add(-2 * time.Minute), " since 1 Mar 22:00": now.Add(-12 * time.Hour), " since 24 Dec 2025": time.Date(2025, 12, 24, 8, 0, 0, 0, time.UTC), "": time.Unix(0, 0),
	} {
		if got := since(at.Unix(), now); got != want {
			t.Errorf("%v: %q, want %q", at, got, want)
		}
	}
}
