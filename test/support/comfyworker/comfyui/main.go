// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command comfyui runs the fake ComfyUI of package comfyworker as a program. It accepts the ComfyUI options
// that tests need, and replaces ComfyUI in a container.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// run serves until a signal comes. Options that it has no use for are left to ComfyUI.
func run(args []string) error {
	host, port := "", "8188"
	for _, a := range args {
		if value, ok := strings.CutPrefix(a, "--port="); ok {
			port = value
		} else if value, ok := strings.CutPrefix(a, "--listen="); ok && !strings.Contains(value, ",") {
			host = value
		}
	}
	step, err := time.ParseDuration(cmp.Or(os.Getenv("COMFYUI_STEP"), "0s")) // how long each step of a sampler takes
	if err != nil {
		return fmt.Errorf("COMFYUI_STEP: %w", err)
	}
	log := slog.New(slog.NewTextHandler(os.Stderr, nil))
	w, err := comfyworker.Start(comfyworker.Config{
		Listen: net.JoinHostPort(host, port),
		Files: map[string][]string{
			"UNETLoader.unet_name": {"model.safetensors"}, "CLIPLoader.clip_name": {"text.safetensors"}, "VAELoader.vae_name": {"vae.safetensors"},
		},
		Pages: map[string]string{"/": "<!doctype html><title>scripted ComfyUI</title>"},
		Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
			log.Info("node", "prompt", n.Prompt, "class", n.Class)
			if n.Class != "KSampler" {
				return nil
			}
			backoff.Sleep(ctx, step)
			return ctx.Err()
		},
	})
	if err != nil {
		return err
	}
	log.Info("scripted ComfyUI", "address", w.Address())
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	<-ctx.Done()
	w.Kill()
	return nil
}
