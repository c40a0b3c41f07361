// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
)

// ComfyUIPollInterval is the time between two checks of ComfyUI.Await. It is long, because each request
// takes CPU time from the agents of a benchmark.
const ComfyUIPollInterval = 200 * time.Millisecond

const comfyUIStopTimeout = 10 * time.Second

// ComfyUIConfig describes a real ComfyUI that has no API nodes.
type ComfyUIConfig struct {
	Python   *exec.Cmd   // the interpreter with its options, environment and working directory
	Checkout string      // the folder with main.py; a relative path starts at Python.Dir
	Base     string      // the folder of models, node packs, outputs and settings; empty means Checkout
	Host     *netns.Host // nil means this machine's own network
	Port     string
	HasGPU   bool     // without it, ComfyUI computes on the CPU
	Flags    []string // further flags of ComfyUI
	Log      string   // the file to which the output is appended
}

// ComfyUI is a running ComfyUI.
type ComfyUI struct {
	*Process
	URL    string       // on the loopback interface of its host
	Client *http.Client // dials from its host
}

// PrepareComfyUIBase creates a base directory with the folders that ComfyUI needs at its start.
// links maps the relative path of each symbolic link in it to the link's target.
func PrepareComfyUIBase(base string, links map[string]string) (err error) {
	for _, name := range []string{"custom_nodes", "user"} {
		err = errors.Join(err, os.MkdirAll(filepath.Join(base, name), 0o700))
	}
	for name, target := range links {
		err = errors.Join(err, os.Symlink(target, filepath.Join(base, name)))
	}
	return err
}

// LaunchComfyUI appends ComfyUI's command line to cfg.Python and starts it. It does not wait for an
// answer: AwaitStart does. The caller must call Stop or Kill.
func LaunchComfyUI(cfg ComfyUIConfig) (*ComfyUI, error) {
	cmd := cfg.Python
	cmd.Args = append(cmd.Args, filepath.Join(cfg.Checkout, "main.py"), "--offline", "--port", cfg.Port)
	if !cfg.HasGPU {
		cmd.Args = append(cmd.Args, "--cpu")
	}
	if cfg.Base != "" {
		cmd.Args = append(cmd.Args, "--base-directory", cfg.Base)
	}
	cmd.Args = append(cmd.Args, cfg.Flags...)
	process, err := Launch(cfg.Host, "ComfyUI", cfg.Log, cmd)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{}
	if cfg.Host != nil {
		transport.DialContext = cfg.Host.Dial
	}
	return &ComfyUI{Process: process, URL: "http://127.0.0.1:" + cfg.Port, Client: &http.Client{Transport: transport}}, nil
}

// AwaitStart waits until ComfyUI answers a request. It fails like Await.
func (c *ComfyUI) AwaitStart(ctx context.Context) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, c.URL+"/api/queue", http.NoBody)
	if err != nil {
		return err
	}
	request.Close = true // leaves no idle connection behind
	return c.Await(ctx, func() (bool, error) {
		response, err := c.Client.Do(request)
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK, nil
	})
}

// Await polls isDone until it returns true. It fails if isDone fails, ComfyUI exits or ctx ends.
// The error includes the end of the log.
func (c *ComfyUI) Await(ctx context.Context, isDone func() (bool, error)) error {
	for {
		done, err := isDone()
		if done {
			return nil
		}
		backoff.Sleep(ctx, ComfyUIPollInterval)
		if err = errors.Join(err, c.Exit(), ctx.Err()); err != nil {
			return fmt.Errorf("wait for ComfyUI: %w\n%s", err, strings.Join(c.Tail(30), "\n"))
		}
	}
}

// Stop ends ComfyUI, and fails only if it has to be killed. The exit status does not count, because
// ComfyUI has no handler for SIGTERM.
func (c *ComfyUI) Stop() error {
	c.Client.CloseIdleConnections()
	return c.Process.Process.Stop(comfyUIStopTimeout)
}
