// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
)

const (
	studio  = "studio" // namespace
	workers = "localhost/scripted-comfyui"
	// api is ComfyUI's at the coordinator, by way of the API server.
	api = "/api/v1/namespaces/" + studio + "/services/d-comfyui-api:8188/proxy"

	withWorkers = `comfyui:
  enabled: true
  image: %s:0.1.0
  command: [/distorch]
  workers: {idle: 5s}
  allow: [10.0.0.0/8]
  resources: {requests: {cpu: 50m, memory: 64Mi}}
  env: {COMFYUI_STEP: 500ms}
  storage: {input: {size: ""}, output: {size: ""}, user: {size: ""}, customNodes: {size: ""}}
`
)

//go:embed prompt.json
var prompt []byte

// comfyUI runs the scripted ComfyUI as workers: they come with a prompt and go after it, the
// nodes are known all the time, and one that is told to end finishes its prompt.
func comfyUI(ctx context.Context, c *cluster) error {
	if err := errors.Join(c.scripted(ctx), c.namespace(ctx, studio)); err != nil {
		return err
	}
	_, tag, _ := strings.Cut(filepath.Base(c.imported), ":")
	r, err := c.install(ctx, "d", studio, fmt.Sprintf("image: {tag: %q}\n", tag)+fmt.Sprintf(withWorkers, workers))
	if err != nil {
		return err
	}
	if err := r.workersAre(ctx, "0"); err != nil {
		return err
	}
	if nodes, err := c.call(ctx, "", "kubectl", "get", "--raw", api+"/api/object_info"); err != nil || !strings.Contains(nodes, "KSampler") {
		return fmt.Errorf("without a worker its nodes are not known: %.300s, %w", nodes, err)
	}
	sent, err := c.call(ctx, string(prompt), "kubectl", "create", "--raw", api+"/api/prompt", "-f", "-")
	if err != nil {
		return err
	}
	var queued struct {
		ID string `json:"prompt_id"`
	}
	if err := json.Unmarshal([]byte(sent), &queued); err != nil || queued.ID == "" {
		return fmt.Errorf("the prompt was answered with %s, %w", sent, err)
	}
	if err := c.until(ctx, "a worker has the prompt", func(ctx context.Context) (bool, string) {
		said, err := r.kubectl(ctx, "logs", "d-comfyui-0")
		return err == nil && strings.Contains(said, "KSampler"), fmt.Sprint(said, err)
	}); err != nil {
		return err
	}
	if _, err := r.kubectl(ctx, "delete", "pod", "d-comfyui-0", waitLimit); err != nil {
		return err
	}
	history, err := c.call(ctx, "", "kubectl", "get", "--raw", api+"/api/history/"+queued.ID)
	if err == nil && !strings.Contains(history, `"success"`) {
		err = fmt.Errorf("the worker ended before its prompt: %.500s", history)
	}
	return errors.Join(err, r.remove(ctx))
}

// workersAre waits until the coordinator has so many pods run.
func (r *release) workersAre(ctx context.Context, want string) error {
	return r.c.until(ctx, "there are "+want+" workers", func(ctx context.Context) (bool, string) {
		got, err := r.kubectl(ctx, "get", "statefulset", r.name+"-comfyui", "--output=jsonpath={.spec.replicas}")
		return err == nil && got == want, fmt.Sprint(got, err)
	})
}

// scripted gives the nodes an image with the project's scripted ComfyUI.
func (c *cluster) scripted(ctx context.Context) error {
	if err := c.programs.have("image"); err != nil {
		return err
	}
	dir, err := os.MkdirTemp(c.dir, "comfyui-")
	if err != nil {
		return err
	}
	build := exec.CommandContext(ctx, "go", "build", "-ldflags=-s -w", "-o", filepath.Join(dir, "distorch"), "./test/support/comfyworker/comfyui")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	archive := filepath.Join(dir, "image.tar")
	for _, cmd := range []*exec.Cmd{build, exec.CommandContext(ctx, c.programs.path("image"), "build", "-name", workers, "-version", "0.1.0", "-time", "0",
		"-out", archive, "linux/"+runtime.GOARCH+"="+dir)} {
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("image of the scripted ComfyUI: %w\n%s", err, out)
		}
	}
	for _, k := range c.workers {
		if _, err := k.load(ctx, archive); err != nil {
			return err
		}
	}
	return nil
}
