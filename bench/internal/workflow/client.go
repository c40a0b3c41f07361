// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/internal/planner/workflow"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// part is a chain of linear layers with the scaled weights, work, input and output of a workflow's part.
type part struct {
	role   workflow.Role
	folder string // of ComfyUI
	rows   int64
	layers []safetensors.Entry
}

func (p part) file() string { return string(p.role) + ".safetensors" }

// writeParts writes a file for each table. The work of a part is in proportion to its time on a GPU.
func writeParts(dir string, tables []placement.Model, gpu placement.Device) (parts []part, err error) {
	const width, elementBytes = 1024, 2
	for i, m := range tables {
		p := part{role: workflow.Roles()[i], folder: []string{"text_encoders", "diffusion_models", "vae"}[i]}
		seconds, _ := gpu.ComputeSeconds(m)
		parameters := float64(m.Weights()) / elementBytes / sizeScale
		p.rows = int64(math.Ceil(seconds * flopRate(gpu, tables[1]) / workScale / (2 * parameters)))
		columns := func(bytes placement.Bytes) int64 { return max(1, int64(bytes)/sizeScale/elementBytes/p.rows) }
		add := func(name string, in, out int64) {
			p.layers = append(p.layers, safetensors.Entry{Name: name + ".weight", DType: tensor.BF16, Shape: tensor.Shape{out, in}})
		}
		hidden := (int64(parameters)/width - columns(m.Input) - columns(m.Output)) / int64(2*m.Blocks())
		add("input", columns(m.Input), width)
		for block := range m.Blocks() {
			add(fmt.Sprintf("blocks.%d.up", block), width, hidden)
			add(fmt.Sprintf("blocks.%d.down", block), hidden, width)
		}
		add("output", width, columns(m.Output))
		if err := os.MkdirAll(filepath.Join(dir, p.folder), 0o700); err != nil {
			return nil, err
		}
		if err := weights.Write(filepath.Join(dir, p.folder, p.file()), p.layers); err != nil {
			return nil, err
		}
		parts = append(parts, p)
	}
	return parts, nil
}

// graph returns the part's recorded graph.
func (p part) graph(fileID string) ([]byte, error) {
	layout := func(columns int64) []any { return []any{"bfloat16", []int64{p.rows, columns}, []int64{columns, 1}, 0} }
	var calls, declared, ops []any
	for i, l := range p.layers {
		weight := []any{"bfloat16", []int64(l.Shape), []int64{l.Shape[1], 1}, 0}
		calls = append(calls, map[string]any{
			"op": "linear.default", "args": []any{map[string]any{"tensor": layout(l.Shape[1])}, map[string]any{"tensor": weight}}, "kwargs": map[string]any{},
			"results": []any{[]any{layout(l.Shape[0]), nil}}, "writes": []int{},
		})
		declared, ops = append(declared, []any{0, l.Name, "bfloat16", []int64(l.Shape)}), append(ops, []int{i, len(p.layers) + i, i})
	}
	return json.Marshal(map[string]any{
		"version": 1, "files": []string{fileID}, "calls": calls, "weights": declared,
		"inputs": []any{layout(p.layers[0].Shape[1])}, "ops": ops, "outputs": []int{2 * len(p.layers)},
	})
}

// promptClient makes images as ComfyUI's node pack does: one run for each part, with one forward at a time.
type promptClient struct {
	web         *cluster.Web
	parts       []part
	name        string
	excludes    []string
	graphs      []string // by part: the blob's digest
	deployments []string // by part
}

// newPromptClient uploads the graphs of the parts.
func newPromptClient(ctx context.Context, w *cluster.Web, parts []part, name string, excludes []string) (*promptClient, error) {
	c := &promptClient{web: w, parts: parts, name: name, excludes: excludes, deployments: make([]string, len(parts))}
	for _, p := range parts {
		var file struct{ ID string }
		if err := c.call(ctx, "GET", "/v1/files/header?folder="+p.folder+"&name="+p.file(), nil, &file); err != nil {
			return nil, err
		}
		graph, err := p.graph(file.ID)
		if err != nil {
			return nil, err
		}
		data := forwards.Zeros("graph", tensor.U8, int64(len(graph)))
		data.Bytes = graph
		blob, err := forwards.Encode(nil, data)
		if err != nil {
			return nil, err
		}
		sum := sha256.Sum256(blob)
		c.graphs = append(c.graphs, hex.EncodeToString(sum[:]))
		if _, err := w.Call(ctx, "PUT", "/v1/blobs/"+hex.EncodeToString(sum[:]), blob); err != nil {
			return nil, err
		}
	}
	return c, nil
}

func (c *promptClient) call(ctx context.Context, method, path string, body []byte, answer any) error {
	out, err := c.web.Call(ctx, method, path, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(out, answer)
}

// makeImage runs all parts. Each prompt has other inputs.
func (c *promptClient) makeImage(ctx context.Context, prompt, steps int) error {
	for i, p := range c.parts {
		calls, run := 1, fmt.Sprintf("%s-%d-%d", c.name, prompt, i)
		if p.role == workflow.Diffusion {
			calls = steps
		}
		if err := c.acquire(ctx, i, run); err != nil {
			return err
		}
		input := forwards.Zeros("0", tensor.U8, 2*p.rows*p.layers[0].Shape[1])
		for step := range calls {
			input.Bytes[0], input.Bytes[2] = byte(prompt), byte(step)
			body, err := forwards.Encode(map[string]string{"run": run, "step": strconv.Itoa(step), "graph": c.graphs[i]}, input)
			if err != nil {
				return err
			}
			if _, err := c.web.Call(ctx, "POST", "/v1/deployments/"+c.deployments[i]+"/recorded", body); err != nil {
				return err
			}
		}
		if _, err := c.web.Call(ctx, "DELETE", "/v1/runs/"+run, nil); err != nil {
			return err
		}
	}
	return nil
}

// acquire asks for the deployment of a part, and waits until it is ready.
func (c *promptClient) acquire(ctx context.Context, i int, run string) error {
	role := string(c.parts[i].role)
	body, err := json.Marshal(map[string]any{"name": c.name + "-" + strings.ReplaceAll(role, "_", "-"), "run": run, "spec": map[string]any{
		"excludes": c.excludes, "recorded": map[string]any{"part": role, "graphs": c.graphs[i : i+1]},
	}})
	if err != nil {
		return err
	}
	var d struct{ Name, State, Message string }
	if err := c.call(ctx, "POST", "/v1/deployments", body, &d); err != nil {
		return err
	}
	if c.deployments[i] = d.Name; d.State != "ready" {
		err = c.call(ctx, "GET", "/v1/deployments/"+d.Name+"?wait=60s", nil, &d)
	}
	if err == nil && d.State != "ready" {
		err = fmt.Errorf("deployment %s is %s: %s", d.Name, d.State, d.Message)
	}
	return err
}

// places describes where the parts are.
func (c *promptClient) places(ctx context.Context) (string, error) {
	var out []string
	for i, name := range c.deployments {
		d, err := c.web.Deployment(ctx, name)
		if err != nil {
			return "", err
		}
		place := "evicted"
		if len(d.Nodes()) > 0 {
			place = "on " + strings.Join(d.Nodes(), " and ")
		}
		out = append(out, string(c.parts[i].role)+" "+place)
	}
	return strings.Join(out, ", "), nil
}
