// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/comfyworker"
)

const (
	restartTimeout = 5 * time.Minute
	// batchSize keeps two workers busy until every client has queued a prompt behind the batch.
	batchSize = 120
	// waitingClients is the number of prompts that restart.mjs and restart.py queue before the kill.
	waitingClients = 5
	batchWorkflow  = `{
		"1": {"class_type": "EmptyImage", "inputs": {"width": 16, "height": 8, "batch_size": 1, "color": 0}},
		"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "distorch-test/batch"}}}`
)

// coordinator is a distorch process that keeps its data directory and ports over restarts.
type coordinator struct {
	binary, dir         string
	address, etcd, http string
	process             *exec.Cmd // nil while it is stopped
}

// checkRestart kills the coordinator during a batch, while each client has a prompt in the queue.
// It starts two scripted workers if workers is empty.
func checkRestart(ctx context.Context, dir, binary string, workers []string) error {
	ctx, cancel := context.WithTimeout(ctx, restartTimeout)
	defer cancel()
	for isScripted := len(workers) == 0; isScripted && len(workers) < 2; {
		w, err := comfyworker.Start(comfyworker.Config{Begin: beginTime})
		if err != nil {
			return err
		}
		defer w.Kill()
		workers = append(workers, w.URL())
	}
	data, err := os.MkdirTemp("", "comfy-clients-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(data)
	c := &coordinator{binary: binary, dir: data}
	defer c.kill()
	if err = c.setUp(ctx, workers); err == nil {
		err = c.runBatchWithClients(ctx, dir)
	}
	if err != nil {
		log, readErr := os.ReadFile(filepath.Join(data, "log"))
		return fmt.Errorf("restart: %w\nthe end of the coordinator's log:\n%s", errors.Join(err, readErr), log[max(0, len(log)-2000):])
	}
	return nil
}

// setUp starts the coordinator on free ports and waits until its workers are live.
func (c *coordinator) setUp(ctx context.Context, workers []string) error {
	for _, address := range []*string{&c.address, &c.etcd, &c.http} {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		*address = l.Addr().String()
		if err := l.Close(); err != nil {
			return err
		}
	}
	if err := c.start(ctx); err != nil {
		return err
	}
	for i, url := range workers {
		if err := c.command(ctx, "comfy", "add", url, "--name", fmt.Sprint("worker-", i+1)); err != nil {
			return err
		}
	}
	return poll(ctx, "the workers", func() bool {
		var stats struct{ Devices []any }
		return c.get(ctx, "/api/system_stats", &stats) == nil && len(stats.Devices) >= len(workers)
	})
}

func (c *coordinator) start(ctx context.Context) error {
	log, err := os.OpenFile(filepath.Join(c.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.CommandContext(ctx, c.binary, "up", "--no-agent", "--no-mdns", "--data-dir", filepath.Join(c.dir, "data"),
		"--listen", c.address, "--etcd-listen", c.etcd, "--comfy-listen", c.http)
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		return err
	}
	c.process = cmd
	return poll(ctx, "the coordinator", func() bool { return c.get(ctx, "/api/prompt", new(any)) == nil })
}

func (c *coordinator) kill() {
	if c.process != nil {
		_ = c.process.Process.Kill() // fails only if the process has ended
		_ = c.process.Wait()         // reports the kill
		c.process = nil
	}
}

func (c *coordinator) command(ctx context.Context, args ...string) error {
	cmd := exec.CommandContext(ctx, c.binary, append(args, "--data-dir", filepath.Join(c.dir, "data"), "--coordinator", c.address)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("distorch %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return nil
}

func (c *coordinator) get(ctx context.Context, path string, answer any) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.http+path, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("GET %s: %s", path, response.Status)
	}
	return json.NewDecoder(response.Body).Decode(answer)
}

func poll(ctx context.Context, subject string, isDone func() bool) error {
	for !isDone() {
		if backoff.Sleep(ctx, 50*time.Millisecond); ctx.Err() != nil {
			return fmt.Errorf("waiting for %s: %w", subject, context.Cause(ctx))
		}
	}
	return nil
}

// runBatchWithClients runs the batch, the clients and the restart at the same time, and then counts the results.
func (c *coordinator) runBatchWithClients(ctx context.Context, dir string) error {
	workflow, colors, out := filepath.Join(c.dir, "batch.json"), filepath.Join(c.dir, "colors.txt"), filepath.Join(c.dir, "out")
	var lines []byte
	for color := range batchSize {
		lines = fmt.Appendln(lines, color)
	}
	if err := errors.Join(os.WriteFile(workflow, []byte(batchWorkflow), 0o600), os.WriteFile(colors, lines, 0o600)); err != nil {
		return err
	}
	group, groupCtx := errgroup.WithContext(ctx)
	for _, each := range []client{
		{"after a restart, npm", []string{"node", "restart.mjs"}, []string{"ws", "@saintno/comfyui-sdk", "@stable-canvas/comfyui-client", "comfy-ui-client"}},
		{"after a restart, PyPI", []string{"venv/bin/python", "restart.py"}, []string{"websocket-client", "comfy-cli"}},
	} {
		group.Go(func() error { return each.run(groupCtx, dir, "http://"+c.http) })
	}
	group.Go(func() error {
		// Each script stores a setting when it is connected. Fast workers could otherwise finish the batch first.
		err := poll(groupCtx, "the clients", func() bool {
			var ready struct{ NPM, PyPI bool }
			return c.get(groupCtx, "/settings", &ready) == nil && ready.NPM && ready.PyPI
		})
		if err != nil {
			return err
		}
		return c.command(groupCtx, "comfy", "submit", workflow, "--vary", "1.color=@"+colors, "--out", out)
	})
	group.Go(func() error {
		if err := c.awaitClients(groupCtx); err != nil {
			return err
		}
		c.kill()
		return c.start(ctx)
	})
	if err := group.Wait(); err != nil {
		return err
	}
	return c.countResults(ctx, out)
}

// awaitClients returns when the batch has its first results, and every client has a prompt behind it.
func (c *coordinator) awaitClients(ctx context.Context) error {
	return poll(ctx, "the clients' prompts", func() bool {
		var history map[string]any
		var queue struct {
			Pending json.RawMessage `json:"queue_pending"`
		}
		if c.get(ctx, "/api/history?max_items=4", &history) != nil || c.get(ctx, "/api/queue", &queue) != nil {
			return false
		}
		pending := string(queue.Pending)
		return len(history) == 4 && strings.Count(pending, "test/client") == waitingClients && strings.Contains(pending, "test/batch")
	})
}

// countResults checks that each prompt of the batch has one history entry and one image in the folder out.
func (c *coordinator) countResults(ctx context.Context, out string) error {
	var history map[string]struct{ Prompt json.RawMessage }
	if err := c.get(ctx, "/api/history", &history); err != nil {
		return err
	}
	entries, images := 0, 0
	for _, entry := range history {
		if strings.Contains(string(entry.Prompt), "test/batch") {
			entries++
		}
	}
	err := filepath.WalkDir(out, func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".png" {
			images++
		}
		return err
	})
	fmt.Printf("%-38s %d prompts, %d history entries, %d images\n", "after a restart, comfy submit", batchSize, entries, images)
	if err == nil && (entries != batchSize || images != batchSize) {
		return errors.New("a result of the batch is missing or duplicated")
	}
	return err
}
