// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/internal/testing/cluster"
)

const (
	eveningScript = "comfyui/tests/bench_evening.py"
	eveningLink   = 1e9 // bits per second
	// sparseFolder is a tmpfs, which reads holes without allocating pages. A disk's file system caches their zeros.
	sparseFolder = "/dev/shm"
	// eveningMemory is the agent.memory of a PC with 32 GB. An agent refuses more than this machine has.
	eveningMemory = 24e9
	// The memory of the stand-in for an RTX 3060, and its bytes per second from RAM.
	eveningGPUBytes, eveningBusRate = 12 << 30, 25e9
	// Its FLOPs per second, and the bytes per second of its memory.
	eveningFLOPRate, eveningMemoryRate = 21e12, 320e9
)

// writeModelFiles writes files into a new folder below parent, and returns its path. density is "sparse" or "dense".
func writeModelFiles(ctx context.Context, o *harness.Options, parent, density string, files []modelFile) (string, error) {
	if o.ComfyUI == "" {
		return "", errors.New("give a checkout of ComfyUI with -comfyui, and its Python with -python")
	}
	dir, err := os.MkdirTemp(parent, "distorch-evening-")
	if err != nil {
		return "", err
	}
	write := exec.CommandContext(ctx, o.Python, "-B", filepath.FromSlash(eveningScript), o.ComfyUI, dir, density)
	for _, file := range files {
		write.Args = append(write.Args, string(file))
	}
	if out, err := write.CombinedOutput(); err != nil {
		return "", errors.Join(fmt.Errorf("write the model files: %w\n%s", err, out), os.RemoveAll(dir))
	}
	return filepath.Abs(dir)
}

// eveningHome is a household with its own folders and network. Its node pack is the one in its distorch program.
type eveningHome struct {
	household.Home
	options *harness.Options
	edits   templateEdits // of the latest prompt
	dir     string        // has the data of each process, the stand-ins and ComfyUI's base directory
	files   string        // has all model files, including those that no PC has yet
	mounted string        // the second PC's folder of copies, or ""
	line    string        // ComfyUI's connection line
}

// startHome starts a coordinator. The caller adds agents and ComfyUI, and calls close, also after an error.
func startHome(ctx context.Context, o *harness.Options, name, binary, files string) (h *eveningHome, err error) {
	h = &eveningHome{options: o, files: files}
	if h.dir, err = filepath.Abs(filepath.Join(o.Dir, name)); err != nil {
		return h, err
	}
	for _, folder := range []string{"custom_nodes", "user", "models/checkpoints", "models/diffusion_models", "models/latent_upscale_models", "models/loras", "models/text_encoders", "models/vae"} {
		if err := os.MkdirAll(h.inComfyUI(folder), 0o700); err != nil {
			return h, err
		}
	}
	h.Cluster, err = cluster.Start(ctx, cluster.Config{
		Binary: binary, Dir: h.dir, Models: h.inComfyUI("models"), Env: []string{"DISTORCH_LOG_LEVEL=info", "DISTORCH_MODELS_COMFYUI="},
		Network: netns.Options{Hosts: 2, BitsPerSecond: eveningLink},
		State:   func(name string) (string, error) { return filepath.Join(h.dir, name), nil },
	})
	if err != nil {
		return h, err
	}
	if out, err := exec.CommandContext(ctx, binary, "comfy", "install", h.inComfyUI("")).CombinedOutput(); err != nil {
		return h, fmt.Errorf("install the node pack: %w\n%s", err, out)
	}
	return h, nil
}

func (h *eveningHome) inComfyUI(path string) string { return filepath.Join(h.dir, "ComfyUI", path) }

// addPC starts an agent with a stand-in for an RTX 3060. Only the first PC has model files.
func (h *eveningHome) addPC(ctx context.Context, name string) error {
	ram, err := device.RAM()
	if err != nil {
		return err
	}
	env, err := pytorch.CreateStandIn(ctx, h.options, filepath.Join(h.dir, "gpu-"+name), "rtx3060", "sparse=1",
		fmt.Sprint("mflops=", int(eveningFLOPRate/1e6)), fmt.Sprint("memory_mbps=", int(eveningMemoryRate/1e6)), fmt.Sprint("copy_mbps=", int(eveningBusRate/1e6)))
	if err != nil {
		return err
	}
	host := len(h.Agents)
	h.Agents = append(h.Agents, name)
	if host > 0 {
		if err := h.mountCopies(ctx, filepath.Join(h.dir, name, "weights")); err != nil {
			return err
		}
	}
	// All stand-ins are equal, so only the first one is calibrated.
	shared, own := filepath.Join(h.options.Dir, "calibration"), filepath.Join(h.dir, name, "calibration")
	_, missing := os.Stat(shared)
	if missing == nil {
		if err := errors.Join(os.MkdirAll(own, 0o700), os.CopyFS(own, os.DirFS(shared))); err != nil {
			return err
		}
	}
	err = h.Cluster.Join(ctx, host, cluster.Member{Name: name, Threads: 1, Memory: min(eveningMemory, ram.Total), Bare: host > 0, Args: []string{"--device", "cpu off"}, Env: env})
	if err != nil || missing == nil {
		return err
	}
	return os.CopyFS(shared, os.DirFS(own))
}

// mountCopies makes a folder a tmpfs like sparseFolder, with the nominal size of a disk.
func (h *eveningHome) mountCopies(ctx context.Context, dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if out, err := exec.CommandContext(ctx, "mount", "-t", "tmpfs", "-o", "size=500g,mode=0700", "copies", dir).CombinedOutput(); err != nil {
		return fmt.Errorf("mount a tmpfs on %s: %w\n%s", dir, err, out)
	}
	h.mounted = dir
	return nil
}

// connectComfyUI starts ComfyUI on the first PC, and reads the defaults of the node pack's loaders.
func (h *eveningHome) connectComfyUI(ctx context.Context) error {
	line, err := h.Cluster.Command(ctx, "token", "create", "--client", "bench")
	if err != nil {
		return err
	}
	h.line = strings.TrimSpace(string(line))
	if err := h.launchComfyUI(ctx); err != nil {
		return err
	}
	h.Writer.Moved, err = h.Comfy.ReadLoaderDefaults(ctx)
	return err
}

func (h *eveningHome) launchComfyUI(ctx context.Context) (err error) {
	h.Comfy, err = comfyui.Launch(ctx, h.options, h.Cluster.Network.Hosts()[0], "8188", h.inComfyUI(""), h.line)
	return err
}

func (h *eveningHome) restartComfyUI(ctx context.Context) error {
	if err := h.Comfy.Stop(); err != nil {
		return err
	}
	return h.launchComfyUI(ctx)
}

// linkFiles puts files into ComfyUI's folders, unless they are there.
func (h *eveningHome) linkFiles(files ...modelFile) error {
	for _, file := range files {
		if err := os.Symlink(file.pathIn(h.files), file.pathIn(h.inComfyUI("models"))); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
	}
	return nil
}

// addModel gives the first PC a model's files, as a download would, and waits until the cluster lists them.
func (h *eveningHome) addModel(ctx context.Context, m eveningModel) error {
	if err := h.linkFiles(m.files()...); err != nil {
		return err
	}
	return h.Comfy.Await(ctx, func() (bool, error) {
		listed, err := h.Cluster.Command(ctx, "models")
		for _, file := range m.files() {
			if !strings.Contains(string(listed), file.name()) {
				return false, err
			}
		}
		return true, nil
	})
}

// close keeps the logs if -logs asks for that, ends all processes and deletes the home's folder.
func (h *eveningHome) close() error {
	err := errors.Join(h.keepLogs(), h.Stop())
	if h.mounted != "" {
		err = errors.Join(err, exec.CommandContext(context.Background(), "umount", "--lazy", h.mounted).Run())
	}
	return errors.Join(err, os.RemoveAll(h.dir))
}

func (h *eveningHome) keepLogs() error {
	if h.options.Logs == "" {
		return nil
	}
	dir := filepath.Join(h.options.Logs, filepath.Base(h.dir))
	err := os.MkdirAll(dir, 0o755)
	for _, pattern := range []string{"cluster-*/*.log", "ComfyUI/*.txt"} {
		logs, _ := filepath.Glob(filepath.Join(h.dir, pattern)) // the patterns are valid
		for _, log := range logs {
			text, failed := os.ReadFile(log)
			err = errors.Join(err, failed, os.WriteFile(filepath.Join(dir, filepath.Base(log)), text, 0o644))
		}
	}
	return err
}
