// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/test/support/cluster"
)

const (
	distinctImages = 7  // the prompts' seeds repeat after so many
	minQueued      = 20 // prompts, so that every fault meets a queue
	clientName     = "comfyui"
	modelFile      = "demo.safetensors"
	// slowSteps is a node pack that makes a prompt last long enough to be sampled ahead, and leaves the CPU mostly idle.
	slowSteps = "comfyui/tests/real/household/slow_steps.py"
)

// comfyUI is the real ComfyUI on den.
type comfyUI struct {
	process    *cluster.ComfyUI
	den        *pc
	base       string
	template   []byte
	ids        []string // of all queued prompts
	checked    int      // the number of them whose results are checked
	references [distinctImages][]byte
}

// installComfyUI writes the base directory of den's ComfyUI, with the node packs and the model.
func installComfyUI(den *pc) (*comfyUI, error) {
	c := &comfyUI{den: den, base: filepath.Join(den.dir, "comfyui")}
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	if c.template, err = os.ReadFile("comfyui/example_workflows/api/distorch_demo.json"); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Join(c.base, "models/diffusion_models"), 0o700); err != nil {
		return nil, err
	}
	return c, cluster.PrepareComfyUIBase(c.base, map[string]string{
		"custom_nodes/distorch":                filepath.Join(root, "comfyui"),
		"custom_nodes/slow_steps.py":           filepath.Join(root, slowSteps),
		"models/diffusion_models/" + modelFile: filepath.Join(root, "demo", modelFile),
	})
}

// describeGuests returns the variables with which an agent starts guests from this ComfyUI.
func (c *comfyUI) describeGuests() ([]string, error) {
	program := filepath.Join(c.base, "custom_nodes/distorch/lookahead/child/program.py")
	command, err := json.Marshal([]string{c.den.python, program, "--guest", filepath.Join(c.base, "user/distorch-guest.json")})
	return []string{"DISTORCH_AGENT_DIRECT_JOBS_COMMAND=" + string(command), "DISTORCH_AGENT_DIRECT_JOBS_CLIENTS=" + clientName}, err
}

// start starts ComfyUI, and makes the reference images before it uses other GPUs.
func (c *comfyUI) start(ctx context.Context, checkout string) error {
	den := c.den
	line, err := den.run(ctx, den.binary, "token", "create", "--client", clientName)
	if err != nil {
		return err
	}
	python := den.prepare(context.WithoutCancel(ctx), den.python)
	python.Env = append(python.Env, "DISTORCH_CONNECTION="+strings.TrimSpace(line))
	c.process, err = cluster.LaunchComfyUI(cluster.ComfyUIConfig{
		Python: python, Checkout: checkout, Base: c.base, Host: den.host, Port: "8188", Log: c.base + ".log", HasGPU: true,
		Flags: []string{"--disable-metadata", "--cache-classic", "--database-url", "sqlite:///:memory:"},
	})
	if err != nil {
		return err
	}
	starting, cancel := context.WithTimeout(ctx, hangLimit)
	defer cancel()
	if err := c.process.AwaitStart(starting); err != nil {
		return err
	}
	if err := await(starting, "ComfyUI", time.Second, func() error { return c.fillQueue(starting, distinctImages) }); err != nil {
		return err
	}
	if _, err := c.checkResults(ctx); err != nil {
		return err
	}
	settings := `{"distorch.useOtherPCs": true, "distorch.shareSingleImages": false}`
	_, err = den.request(ctx, "POST", c.process.URL+"/api/settings", []byte(settings))
	return err
}

// countServed returns the number of prompts that attic has sampled.
func (c *comfyUI) countServed() (int, error) {
	log, err := os.ReadFile(c.base + ".log")
	return bytes.Count(log, []byte("this prompt was sampled ahead on attic")), err
}

func (c *comfyUI) call(ctx context.Context, method, path string, body []byte, answer any) error {
	data, err := c.den.request(ctx, method, c.process.URL+path, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, answer)
}

func (c *comfyUI) countRemaining(ctx context.Context) (int, error) {
	var answer struct {
		Info struct {
			Remaining int `json:"queue_remaining"`
		} `json:"exec_info"`
	}
	err := c.call(ctx, "GET", "/api/prompt", nil, &answer)
	return answer.Info.Remaining, err
}

// fillQueue queues prompts until the queue has had a length.
func (c *comfyUI) fillQueue(ctx context.Context, length int) error {
	remaining, err := c.countRemaining(ctx)
	for ; err == nil && remaining < length; remaining++ {
		err = c.queuePrompt(ctx)
	}
	return err
}

// queuePrompt queues the demo with ComfyUI's own loader. White space after the text defeats the caches, and does not
// change the image.
func (c *comfyUI) queuePrompt(ctx context.Context) error {
	type node struct {
		Class  string         `json:"class_type"`
		Inputs map[string]any `json:"inputs"`
	}
	var nodes map[string]node
	if err := json.Unmarshal(c.template, &nodes); err != nil {
		return err
	}
	nodes["1"] = node{"UNETLoader", map[string]any{"unet_name": modelFile, "weight_dtype": "default"}}
	nodes["2"].Inputs["prompt"] = "large red circle on blue" + strings.NewReplacer("0", " ", "1", "\t").Replace(strconv.FormatInt(int64(len(c.ids)), 2))
	nodes["5"].Inputs["width"], nodes["5"].Inputs["height"], nodes["7"].Inputs["enlarge"] = 32, 32, 1
	nodes["6"].Inputs["seed"], nodes["6"].Inputs["steps"] = len(c.ids)%distinctImages, 3
	body, err := json.Marshal(map[string]any{"prompt": nodes})
	if err != nil {
		return err
	}
	var answer struct {
		ID string `json:"prompt_id"`
	}
	if err := c.call(ctx, "POST", "/api/prompt", body, &answer); err != nil {
		return err
	}
	c.ids = append(c.ids, answer.ID)
	return nil
}

// awaitPrompts waits until a number of further prompts have ended.
func (c *comfyUI) awaitPrompts(ctx context.Context, count int) error {
	if err := c.fillQueue(ctx, minQueued+count); err != nil {
		return err
	}
	remaining, err := c.countRemaining(ctx)
	if err != nil {
		return err
	}
	return c.awaitEnd(ctx, len(c.ids)-remaining+count-1)
}

func (c *comfyUI) awaitEnd(ctx context.Context, index int) error {
	return await(ctx, fmt.Sprintf("prompt %d", index), time.Second/2, func() error {
		remaining, err := c.countRemaining(ctx)
		if err == nil && len(c.ids)-remaining <= index {
			return fmt.Errorf("%d prompts remain", remaining)
		}
		return err
	})
}

// checkResults waits for the queue's end, and returns the number of new results. It fails at the
// first prompt that has failed or has another image than its reference.
func (c *comfyUI) checkResults(ctx context.Context) (int, error) {
	count := len(c.ids) - c.checked
	for ; c.checked < len(c.ids); c.checked++ {
		image, err := c.readImage(ctx, c.checked)
		if err != nil {
			return 0, err
		}
		switch equal := slices.IndexFunc(c.references[:], func(r []byte) bool { return bytes.Equal(r, image) }); {
		case c.checked < distinctImages && equal < 0:
			c.references[c.checked] = image
		case equal != c.checked%distinctImages:
			return 0, fmt.Errorf("prompt %d has a wrong image", c.checked)
		}
	}
	return count, nil
}

func (c *comfyUI) readImage(ctx context.Context, index int) ([]byte, error) {
	if err := c.awaitEnd(ctx, index); err != nil {
		return nil, err
	}
	var history map[string]struct {
		Status  json.RawMessage
		Outputs map[string]struct{ Images []struct{ Filename string } }
	}
	if err := c.call(ctx, "GET", "/api/history/"+c.ids[index], nil, &history); err != nil {
		return nil, err
	}
	entry := history[c.ids[index]]
	if images := entry.Outputs["8"].Images; len(images) == 1 {
		return os.ReadFile(filepath.Join(c.base, "output", images[0].Filename))
	}
	return nil, fmt.Errorf("prompt %d failed: %.1200s", index, entry.Status)
}
