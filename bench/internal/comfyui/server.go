// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfyui starts a real ComfyUI, queues prompts and times them.
//
// The packages household and evening import it.
package comfyui

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"image"
	"image/draw"
	"image/png"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/coder/websocket"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

// comfyUIWithin limits ComfyUI's start, and each group of prompts.
const comfyUIWithin = 5 * time.Minute

// Server is a real ComfyUI process on a host of a test network, and a client of its HTTP API.
// Its times come from ComfyUI's history, so they do not depend on the polling interval.
type Server struct {
	*cluster.ComfyUI
	base string          // its folder of models, outputs and settings
	page *websocket.Conn // nil until follow needs it
}

// Start starts the checkout o.ComfyUI with the models and inputs below files. With a connection line it has the
// node pack.
func Start(ctx context.Context, o *harness.Options, host *netns.Host, port, files, connection string) (*Server, error) {
	base, err := prepareComfyUI(o.Dir, files, connection != "")
	if err != nil {
		return nil, err
	}
	return Launch(ctx, o, host, port, base, connection)
}

// Launch starts ComfyUI in a prepared base directory, and waits until it answers.
func Launch(ctx context.Context, o *harness.Options, host *netns.Host, port, base, connection string, flags ...string) (*Server, error) {
	python, err := filepath.Abs(o.Python)
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(context.WithoutCancel(ctx), python, "-B")
	cmd.Dir = o.ComfyUI
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS=1", "PYTHONDONTWRITEBYTECODE=1", "DISTORCH_CONNECTION="+connection)
	// On a CPU, ComfyUI's default attention is slower than the one that it uses on a GPU.
	flags = append([]string{"--use-pytorch-cross-attention", "--database-url", "sqlite:///" + filepath.Join(base, "user", "comfyui.db")}, flags...)
	process, err := cluster.LaunchComfyUI(cluster.ComfyUIConfig{
		Python: cmd, Checkout: ".", Base: base, Host: host, Port: port, Flags: flags, Log: filepath.Join(base, "log.txt"),
	})
	if err != nil {
		return nil, err
	}
	c := &Server{ComfyUI: process, base: base}
	ctx, cancel := context.WithTimeout(ctx, comfyUIWithin)
	defer cancel()
	if err := c.AwaitStart(ctx); err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return c, nil
}

// prepareComfyUI creates a base directory below dir, and returns its path.
func prepareComfyUI(dir, files string, hasPack bool) (string, error) {
	base, err := os.MkdirTemp(dir, "comfyui-")
	if err != nil {
		return "", err
	}
	links := map[string]string{"models": filepath.Join(files, "models"), "input": filepath.Join(files, "input")}
	if hasPack {
		links[filepath.Join("custom_nodes", "distorch")], err = filepath.Abs("comfyui")
	}
	return base, errors.Join(err, cluster.PrepareComfyUIBase(base, links))
}

// BaseDirectory returns the folder of ComfyUI's models, outputs and settings.
func (c *Server) BaseDirectory() string { return c.base }

// Stop ends the process and closes its connections.
func (c *Server) Stop() error {
	if c.page != nil {
		_ = c.page.CloseNow() // a failed read has closed it already
	}
	return c.ComfyUI.Stop()
}

// Await polls isDone until it returns true, ComfyUI exits or comfyUIWithin has passed.
func (c *Server) Await(ctx context.Context, isDone func() (bool, error)) error {
	ctx, cancel := context.WithTimeout(ctx, comfyUIWithin)
	defer cancel()
	return c.ComfyUI.Await(ctx, isDone)
}

// Call sends body as JSON, or a GET request if it is nil, and decodes the answer unless that is nil.
func (c *Server) Call(ctx context.Context, path string, body, answer any) error {
	method, text := http.MethodGet, []byte(nil)
	if body != nil {
		var err error
		if text, err = json.Marshal(body); err != nil {
			return err
		}
		method = http.MethodPost
	}
	request, err := http.NewRequestWithContext(ctx, method, c.URL+path, bytes.NewReader(text))
	if err != nil {
		return err
	}
	response, err := c.Client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if text, err = io.ReadAll(response.Body); err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("ComfyUI answered %s with %s: %.1000s", path, response.Status, text)
	}
	if answer == nil {
		return nil
	}
	return json.Unmarshal(text, answer)
}

// defaults returns the values that a node of this class has when it is added in the page.
func (c *Server) defaults(ctx context.Context, class string) (Inputs, error) {
	var classes map[string]struct {
		Input struct{ Required, Optional map[string][]any }
	}
	if err := c.Call(ctx, "/api/object_info/"+class, nil, &classes); err != nil {
		return nil, err
	}
	info, ok := classes[class]
	if !ok {
		return nil, fmt.Errorf("ComfyUI has no node %s:\n%s", class, strings.Join(c.Tail(30), "\n"))
	}
	values := Inputs{}
	for _, inputs := range []map[string][]any{info.Input.Required, info.Input.Optional} {
		for name, spec := range inputs {
			if settings, ok := spec[len(spec)-1].(map[string]any); ok && settings["default"] != nil {
				values[name] = settings["default"]
			}
		}
	}
	return values, nil
}

// ReadLoaderDefaults returns the default inputs of the node pack's loaders, by ComfyUI's class.
func (c *Server) ReadLoaderDefaults(ctx context.Context) (defaults map[string]Inputs, err error) {
	defaults = map[string]Inputs{}
	for stock, moved := range MovedLoaders {
		if defaults[stock], err = c.defaults(ctx, moved.Class); err != nil {
			return nil, err
		}
	}
	return defaults, nil
}

// historyEntry is the record of an ended prompt.
type historyEntry struct {
	Outputs map[string]struct {
		Images, Latents []struct{ Filename, Subfolder string }
	}
	Status struct {
		Messages [][2]json.RawMessage // each has a type and its data
	}
}

// ended returns the time of the message with which the prompt should have ended, or the prompt's error.
func (e *historyEntry) ended(want string) (time.Time, error) {
	for _, m := range e.Status.Messages {
		switch string(m[0]) {
		case strconv.Quote(want):
			var data struct{ Timestamp int64 }
			err := json.Unmarshal(m[1], &data)
			return time.UnixMilli(data.Timestamp), err
		case `"execution_error"`:
			return time.Time{}, fmt.Errorf("a prompt failed: %.2000s", m[1])
		}
	}
	return time.Time{}, fmt.Errorf("a prompt ended without the message %s", want)
}

// queue queues a prompt, and returns its id.
func (c *Server) queue(ctx context.Context, prompt Graph) (string, error) {
	var answer struct {
		ID string `json:"prompt_id"`
	}
	err := c.Call(ctx, "/api/prompt", map[string]any{"prompt": prompt, "client_id": "bench"}, &answer)
	return answer.ID, err
}

// awaitHistory waits until a prompt has ended, and adds its record to entries.
func (c *Server) awaitHistory(ctx context.Context, id string, entries map[string]historyEntry) error {
	return c.Await(ctx, func() (bool, error) {
		err := c.Call(ctx, "/api/history/"+id, nil, &entries)
		_, ok := entries[id]
		return ok, err
	})
}

// InterruptAfter queues a prompt and interrupts it after a delay. It returns the time from then until the prompt had ended.
func (c *Server) InterruptAfter(ctx context.Context, prompt Graph, delay time.Duration) (time.Duration, error) {
	id, err := c.queue(ctx, prompt)
	if err != nil {
		return 0, err
	}
	backoff.Sleep(ctx, delay)
	asked, entries := time.Now(), map[string]historyEntry{}
	if err := c.Call(ctx, "/api/interrupt", struct{}{}, nil); err != nil {
		return 0, err
	}
	backoff.Sleep(ctx, cluster.ComfyUIPollInterval) // a poll would compete with the interrupt
	if err := c.awaitHistory(ctx, id, entries); err != nil {
		return 0, err
	}
	entry := entries[id]
	end, err := entry.ended("execution_interrupted")
	if err != nil {
		return 0, err
	}
	return end.Sub(asked), c.skipEvents(ctx, "execution_interrupted")
}

// Run queues all prompts at once. It returns the time until the last one had ended, and a digest
// of the values of each saved image and latent, in order.
func (c *Server) Run(ctx context.Context, prompts []Graph) (time.Duration, []string, error) {
	begin, ids := time.Now(), make([]string, len(prompts))
	for i, prompt := range prompts {
		var err error
		if ids[i], err = c.queue(ctx, prompt); err != nil {
			return 0, nil, err
		}
	}
	var end time.Time
	var digests []string
	entries := map[string]historyEntry{}
	for _, id := range slices.Backward(ids) { // the last prompt ends last, so only its history is polled
		if err := c.awaitHistory(ctx, id, entries); err != nil {
			return 0, nil, err
		}
	}
	for _, id := range ids {
		entry := entries[id]
		var err error
		if end, err = entry.ended("execution_success"); err != nil {
			return 0, nil, err
		}
		for _, node := range slices.Sorted(maps.Keys(entry.Outputs)) {
			for _, f := range slices.Concat(entry.Outputs[node].Images, entry.Outputs[node].Latents) {
				values, err := ReadOutput(filepath.Join(c.base, "output", f.Subfolder, f.Filename))
				if err != nil {
					return 0, nil, err
				}
				digests = append(digests, fmt.Sprintf("%x", sha256.Sum256(values)))
			}
		}
	}
	return end.Sub(begin), digests, nil
}

// ReadOutput returns the pixels of a PNG file or the tensor of a latent file, without their metadata.
func ReadOutput(file string) ([]byte, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	if filepath.Ext(file) == ".png" {
		decoded, err := png.Decode(bytes.NewReader(data))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		pixels := image.NewRGBA(decoded.Bounds())
		draw.Draw(pixels, pixels.Rect, decoded, image.Point{}, draw.Src)
		return pixels.Pix, nil
	}
	const lengthBytes = 8 // a safetensors file begins with the length of its header
	if len(data) < lengthBytes || binary.LittleEndian.Uint64(data) >= uint64(len(data)-lengthBytes) {
		return nil, fmt.Errorf("%s contains no tensor", file)
	}
	return data[lengthBytes+binary.LittleEndian.Uint64(data):], nil
}

// LookaheadStatus is the sidebar's section about sampling ahead.
type LookaheadStatus struct {
	WarmPCs []string `json:"warm_pcs"`
	Note    string
	Route   struct{ Next Route }
	// Readiness has the state "ready" once each other GPU has passed its test.
	Readiness  struct{ State, Text string }
	Activities map[string]struct{ Kind string } // by GPU
}

// HasWorkingGPU reports whether another GPU loads or computes. One that only holds a result does not.
func (s LookaheadStatus) HasWorkingGPU() bool {
	for _, activity := range s.Activities {
		if activity.Kind != "finished" && activity.Kind != "prepared" {
			return true
		}
	}
	return false
}

// Route is the tab's description of where a repetition of the latest prompt would run. It is empty if the tab has none.
type Route struct {
	Route  string // "here", "elsewhere" or "together"
	Reason string
	Times  []struct {
		Label      string
		Seconds    float64
		IsMeasured bool `json:"is_measured"`
	}
}

// ReadLookahead returns the state of sampling ahead.
func (c *Server) ReadLookahead(ctx context.Context) (LookaheadStatus, error) {
	var sidebar struct{ Lookahead LookaheadStatus }
	err := c.Call(ctx, "/api/distorch/sidebar", nil, &sidebar)
	return sidebar.Lookahead, err
}
