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
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	standIn = "agent/engine/torch/torchtest/pc.py"
	// gpuLibraries in PYTHONPATH puts ComfyUI and its workers on the stand-in's GPU.
	gpuLibraries = "comfyui/tests/real/one_pc/libraries"
	// maxSampledAhead exceeds the number of finished jobs that wait for their turn, because both GPUs are equally fast.
	maxSampledAhead = 4
)

// pc is one machine with its distorch process.
type pc struct {
	name, dir, binary, python string
	host                      *netns.Host
	args, env                 []string // of every start
	process                   *cluster.Process
}

func (p *pc) gpuDir() string { return filepath.Join(p.dir, "gpu") }

// prepare returns a command with the PC's environment, and none of the user's settings.
func (p *pc) prepare(ctx context.Context, program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = []string{
		"HOME=" + p.dir, "PATH=" + p.gpuDir() + "/bin:" + os.Getenv("PATH"), "OMP_NUM_THREADS=1", "PYTHONDONTWRITEBYTECODE=1",
		"DISTORCH_DATA_DIR=" + p.dir + "/data", "DISTORCH_AGENT_TORCH_PYTHON=" + p.gpuDir() + "/bin/python",
		"DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS=all", "DISTORCH_KEEP_AWAKE=false", cluster.FixedRates,
	}
	cmd.Env = append(cmd.Env, p.env...)
	return cmd
}

// run runs a program on the PC, and returns its output.
func (p *pc) run(ctx context.Context, program string, args ...string) (string, error) {
	var stdout, stderr strings.Builder
	cmd := p.prepare(ctx, program, args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := p.host.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return "", fmt.Errorf("%s on %s: %w: %s", strings.Join(args, " "), p.name, err, stderr.String())
	}
	return stdout.String(), nil
}

// request returns the body of a successful HTTP request from the PC.
func (p *pc) request(ctx context.Context, method, url string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	client := http.Client{Transport: &http.Transport{DialContext: p.host.Dial, DisableKeepAlives: true}, Timeout: time.Minute}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return nil, errors.Join(err, fmt.Errorf("%s %s: %s: %s", method, url, response.Status, data))
	}
	return data, nil
}

// start starts distorch, and waits until it is ready. Only the first start needs flags.
func (p *pc) start(ctx context.Context, flags ...string) (err error) {
	ready := filepath.Join(p.dir, "ready")
	if err := os.RemoveAll(ready); err != nil {
		return err
	}
	args := slices.Concat(p.args, flags, []string{"--ready-file", ready})
	if p.process, err = cluster.Launch(p.host, p.name, p.dir+".log", p.prepare(context.WithoutCancel(ctx), p.binary, args...)); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, hangLimit)
	defer cancel()
	_, err = p.process.AwaitFile(ctx, ready)
	return err
}

func (p *pc) setGPU(ctx context.Context, settings ...string) error {
	_, err := p.run(ctx, p.python, append([]string{standIn, "set", p.gpuDir()}, settings...)...)
	return err
}

// readGPUBytes returns the memory that the PC's running processes hold on its GPU.
func (p *pc) readGPUBytes() (total int64, err error) {
	files, err := filepath.Glob(filepath.Join(p.gpuDir(), "usage-*.json"))
	for _, file := range files {
		var pid int
		if _, err := fmt.Sscanf(filepath.Base(file), "usage-%d.json", &pid); err != nil || syscall.Kill(pid, 0) != nil {
			continue
		}
		var usage struct{ GPUs [1]int64 }
		data, readErr := os.ReadFile(file)
		err = errors.Join(err, readErr, json.Unmarshal(data, &usage))
		total += usage.GPUs[0]
	}
	return total, err
}

// household is den, which runs ComfyUI and `distorch up`, and attic, which runs an agent and a guest.
type household struct {
	options
	network    *netns.Network
	den, attic *pc
	comfy      *comfyUI
	figures    figures
	emptyBytes int64 // on attic's GPU without a model
	leases     byte  // the number of new addresses so far
}

func (h *household) start(ctx context.Context) (err error) {
	if h.network, err = netns.New(netns.Options{Hosts: 2}); err != nil {
		return err
	}
	libraries, err := filepath.Abs(gpuLibraries)
	if err != nil {
		return err
	}
	limits := []string{"--threads", "1", "--memory", "1GB", "--device", "cpu off"}
	h.den, h.attic = &pc{name: "den", args: []string{"up"}}, &pc{name: "attic", args: append([]string{"agent", "--name", "attic"}, limits...)}
	for i, p := range []*pc{h.den, h.attic} {
		p.dir, p.binary, p.python, p.host = filepath.Join(h.dir, p.name), h.binary, h.python, h.network.Hosts()[i]
		if _, err := p.run(ctx, h.python, standIn, "create", p.gpuDir(), "windows", "rtx3060"); err != nil {
			return err
		}
		p.env = []string{"SIMULATED_GPU=" + p.gpuDir(), "PYTHONPATH=" + libraries}
	}
	if h.comfy, err = installComfyUI(h.den); err != nil {
		return err
	}
	guests, err := h.comfy.describeGuests()
	if err != nil {
		return err
	}
	h.den.args = append(h.den.args, "--models", filepath.Join(h.comfy.base, "models"))
	h.attic.env = append(h.attic.env, guests...)
	if err := h.den.start(ctx, append([]string{"--name", "den", "--address", h.den.host.Addr().String()}, limits...)...); err != nil {
		return err
	}
	token := filepath.Join(h.dir, "attic.token")
	if _, err := h.den.run(ctx, h.binary, "token", "create", "--out", token); err != nil {
		return err
	}
	if err := h.attic.start(ctx, "--join-file", token); err != nil {
		return err
	}
	if h.emptyBytes, err = h.attic.readGPUBytes(); err != nil {
		return err
	}
	return h.comfy.start(ctx, h.comfyUI)
}

// stop ends all processes. It fails if one has ended by itself.
func (h *household) stop() (err error) {
	if h.network == nil {
		return nil
	}
	if h.comfy != nil && h.comfy.process != nil {
		err = h.comfy.process.Kill()
	}
	for _, p := range []*pc{h.attic, h.den} {
		if p.process != nil {
			err = errors.Join(err, p.process.Stop())
		}
	}
	return errors.Join(err, h.network.Close())
}

// awaitTogether waits until both PCs are registered with their current addresses.
func (h *household) awaitTogether(ctx context.Context) error {
	return await(ctx, "both PCs", time.Second, func() error {
		out, err := h.den.run(ctx, h.binary, "nodes", "-o", "json")
		if err != nil {
			return err
		}
		type node struct{ Name, Address, State string }
		var nodes []node
		if err := json.Unmarshal([]byte(out), &nodes); err != nil {
			return err
		}
		for _, p := range []*pc{h.den, h.attic} {
			if !slices.Contains(nodes, node{p.name, p.host.Addr().String() + ":7800", "ready"}) {
				return fmt.Errorf("the nodes are %v", nodes)
			}
		}
		return nil
	})
}

// awaitHelp waits until attic has sampled another prompt. It first skips the prompts that may have a result from
// before a fault.
func (h *household) awaitHelp(ctx context.Context) error {
	if err := h.comfy.awaitPrompts(ctx, maxSampledAhead); err != nil {
		return err
	}
	before, err := h.comfy.countServed()
	if err != nil {
		return err
	}
	return await(ctx, "work on attic", time.Second/2, func() error {
		now, err := h.comfy.countServed()
		if err == nil && now == before {
			err = errors.New("it has sampled no prompt")
		}
		return errors.Join(err, h.comfy.fillQueue(ctx, minQueued))
	})
}
