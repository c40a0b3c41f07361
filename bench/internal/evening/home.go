// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	eveningLink  = 1e9      // bits per second
	householdRAM = 32 << 30 // of each PC
	// eveningMemory is the agent.memory of a PC with 32 GB. An agent refuses more than this machine has.
	eveningMemory = 24e9
	// grainNodes makes saving an image as slow as saving a photograph.
	grainNodes = "comfyui/tests/bench_evening_grain.py"
	// maxPCs is the number of hosts in each household's network.
	maxPCs = 4
	// clientName is that of ComfyUI's token.
	clientName = "bench"
	// routeSetting stores the choice in the tab's menu of routes.
	routeSetting = "distorch.route"
)

var (
	ethernet = netns.Options{Hosts: maxPCs, BitsPerSecond: eveningLink}
	wiFi     = netns.Options{Hosts: maxPCs, BitsPerSecond: 2e8, Delay: 30 * time.Millisecond}
)

// pcName returns the name of a household's PC. ComfyUI runs on PC 0.
func pcName(pc int) string { return append(household.AgentNames(), "cellar", "garage")[pc] }

// eveningHome is a household with its own folders and network. Its node pack is the one in its distorch program.
type eveningHome struct {
	household.Home
	options *harness.Options
	name    string        // of the folder of its logs
	edits   templateEdits // of the latest prompt
	dir     string        // has the data of each process, the stand-ins and ComfyUI's base directory
	files   string        // has all model files, including those that no PC has yet
	mounted string        // the second PC's folder of copies, or ""
	line    string        // ComfyUI's connection line

	hasGuests   bool                 // The PCs after the first one have ComfyUI too, and run jobs in guests.
	memory      [maxPCs]scaledMemory // by PC
	gpuSettings []string             // further settings of each PC's stand-in
	standIn     standInSettings      // of ComfyUI and its children. Its RAM is that of the first PC.
	remoteFiles string               // a further folder of models that only the PCs after the first one have, or ""
}

// startHome starts a coordinator. The caller adds agents and ComfyUI, and calls close, also after an error.
func startHome(ctx context.Context, o *harness.Options, name, files string) (*eveningHome, error) {
	return startHomeOn(ctx, o, name, files, ethernet)
}

// startHomeOn is startHome with another network.
func startHomeOn(
	ctx context.Context, o *harness.Options, name, files string, network netns.Options,
) (h *eveningHome, err error) {
	h = &eveningHome{options: o, name: name, files: files}
	// All homes of a run have one path, because an agent stores a file's hash under its path.
	if h.dir, err = filepath.Abs(filepath.Join(o.Dir, "home")); err != nil {
		return h, err
	}
	if err := createBaseDirectory(h.inComfyUI("")); err != nil {
		return h, err
	}
	h.Cluster, err = cluster.Start(ctx, cluster.Config{
		Binary: o.Binary, Dir: h.dir, Models: h.inComfyUI("models"), Env: []string{"DISTORCH_LOG_LEVEL=info", "DISTORCH_MODELS_COMFYUI="},
		Network: network,
		State:   func(name string) (string, error) { return filepath.Join(h.dir, name), nil },
	})
	if err != nil {
		return h, err
	}
	if out, err := exec.CommandContext(ctx, o.Binary, "comfy", "install", h.inComfyUI("")).CombinedOutput(); err != nil {
		return h, fmt.Errorf("install the node pack: %w\n%s", err, out)
	}
	return h, nil
}

// createBaseDirectory creates ComfyUI's folders.
func createBaseDirectory(base string) error {
	for _, folder := range []string{"custom_nodes", "user", "models/checkpoints", "models/diffusion_models", "models/latent_upscale_models", "models/loras", "models/text_encoders", "models/vae"} {
		if err := os.MkdirAll(filepath.Join(base, folder), 0o700); err != nil {
			return err
		}
	}
	return nil
}

// linkCustomNodes installs files and folders as custom nodes of the ComfyUI in base.
func linkCustomNodes(base string, targets ...string) (err error) {
	for _, target := range targets {
		absolute, failed := filepath.Abs(target)
		err = errors.Join(err, failed, os.Symlink(absolute, filepath.Join(base, "custom_nodes", filepath.Base(target))))
	}
	return err
}

func (h *eveningHome) inComfyUI(path string) string { return filepath.Join(h.dir, "ComfyUI", path) }

// setRAM makes all PCs independent of this machine's RAM.
func (h *eveningHome) setRAM(size tensor.Bytes) {
	for i := range h.memory {
		h.memory[i].ram = size
	}
}

// gpuFolder returns the folder of a PC's simulated GPUs.
func (h *eveningHome) gpuFolder(pc string) string { return filepath.Join(h.dir, "gpu-"+pc) }

// addPC starts the agent of the next PC, with an RTX 3060. Only the first PC has model files.
func (h *eveningHome) addPC(ctx context.Context) error {
	return h.addPCWith(ctx, simulatedPC{rtx3060}, len(h.Agents) == 0)
}

// addPCWith starts the agent of the next PC. With hasFiles, that PC has the model files of ComfyUI.
func (h *eveningHome) addPCWith(ctx context.Context, pc simulatedPC, hasFiles bool) error {
	ram, err := device.RAM()
	if err != nil {
		return err
	}
	host := len(h.Agents)
	name := pcName(host)
	env, err := pc.create(ctx, h.options, h.gpuFolder(name), h.memory[host].gpuMiB, h.gpuSettings...)
	if err != nil {
		return err
	}
	if h.hasGuests && host > 0 {
		variables, err := h.describeGuests(name)
		if err != nil {
			return err
		}
		env = append(env, variables...)
	}
	h.Agents = append(h.Agents, name)
	if !hasFiles {
		if err := h.mountCopies(ctx, filepath.Join(h.dir, name, "weights")); err != nil {
			return err
		}
	}
	// A run calibrates each kind of PC once.
	shared := filepath.Join(h.options.Dir, fmt.Sprint("calibration-", pc, h.gpuSettings))
	own := filepath.Join(h.dir, name, "calibration")
	_, missing := os.Stat(shared)
	if missing == nil {
		if err := copyFolder(own, shared); err != nil {
			return err
		}
	}
	args := []string{"--device", "cpu off"}
	if h.remoteFiles != "" && host > 0 {
		args = append(args, "--models", h.remoteFiles)
	}
	member := cluster.Member{Name: name, Threads: 1, Bare: !hasFiles, Args: args, Env: env}
	if memory := h.memory[host]; !memory.isRAMSimulated {
		member.Memory = min(cmp.Or(memory.ram, eveningMemory), eveningMemory, ram.Total)
	} else if member.Wrapper, err = simulateRAM(filepath.Join(h.dir, name+".meminfo"), memory.ram); err != nil {
		return err
	}
	err = h.Cluster.Join(ctx, host, member)
	if err != nil || missing == nil {
		return err
	}
	return copyFolder(shared, own)
}

// simulateRAM writes a file, and returns a command that runs a program with that file as its /proc/meminfo. A fifth of
// the RAM is in use, as in ComfyUI's stand-in.
func simulateRAM(file string, ram tensor.Bytes) ([]string, error) {
	kib := int64(ram >> 10)
	text := fmt.Sprintf("MemTotal: %d kB\nMemFree: %d kB\nMemAvailable: %[2]d kB\n", kib, kib*4/5)
	const script = `mount --bind "$0" /proc/meminfo && exec "$@"`
	return []string{"unshare", "--mount", "sh", "-c", script, file}, os.WriteFile(file, []byte(text), 0o600)
}

// describeGuests returns the variables with which a PC's agent starts guest children from the first PC's ComfyUI.
func (h *eveningHome) describeGuests(pc string) ([]string, error) {
	program := h.inComfyUI("custom_nodes/distorch/lookahead/child/program.py")
	command, err := json.Marshal([]string{h.options.Python, "-B", program, "--guest", h.inComfyUI("user/distorch-guest.json")})
	return []string{
		"DISTORCH_AGENT_DIRECT_JOBS_COMMAND=" + string(command),
		"DISTORCH_AGENT_DIRECT_JOBS_CLIENTS=" + clientName,
		"EVENING_GUEST_PC=" + h.gpuFolder(pc), // for the stand-in of ComfyUI's models
	}, err
}

// copyFolder copies a folder. Only the owner can read the copy, as an agent requires of its data directory.
func copyFolder(to, from string) error {
	return errors.Join(os.MkdirAll(to, 0o700), os.CopyFS(to, os.DirFS(from)))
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
	line, err := h.Cluster.Command(ctx, "token", "create", "--client", clientName)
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

// storeNewSetup stores the settings that the tab gives to a new setup.
func (h *eveningHome) storeNewSetup(ctx context.Context) error {
	settings := map[string]any{
		"distorch.useOtherPCs": true, "distorch.shareSingleImages": true, "distorch.divideVideos": true, routeSetting: "automatic",
	}
	return h.Comfy.Call(ctx, "/settings", settings, nil)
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
	return linkModelFiles(h.inComfyUI(""), h.files, files)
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
	dir := filepath.Join(h.options.Logs, h.name)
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
