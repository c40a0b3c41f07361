// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/internal/base/pyinstall"
)

// Versions are another PC's package versions, such as 2.9.1+cu128. They come from the network, so a
// value that is not the number of a release is ignored.
type Versions struct{ Torch, Kitchen string }

var releaseVersion = regexp.MustCompile(`^(\d{1,4}\.\d{1,4}\.\d{1,4})(?:\+([\w.]+))?$`)

// cudaBackends are the CUDA builds that the pinned uv knows, each with its version times ten.
var cudaBackends = map[string]int{"cu118": 118, "cu121": 121, "cu124": 124, "cu126": 126, "cu128": 128, "cu129": 129, "cu130": 130, "cu132": 132}

// candidate is one choice of versions. An empty version means the newest, and an empty backend means PyPI's build.
type candidate struct{ backend, torch, kitchen string }

// requirements returns the input of uv's resolver. The lower bounds are those of the PyTorch engine.
// comfy-kitchen imports packaging without declaring it.
func (c candidate) requirements() string {
	lines := "torch>=2.4\ncomfy-kitchen>=0.2.31\nnumpy\npackaging\n"
	if c.torch != "" {
		lines += "torch==" + c.torch + "\n"
	}
	if c.kitchen != "" {
		lines += "comfy-kitchen==" + c.kitchen + "\n"
	}
	return lines
}

// Plan is an installation that the user can agree to.
type Plan struct {
	dir        string
	hardware   string // for the consent screen
	uv         wheel
	candidates []candidate // best first
	readSpace  func(dir string) (free, total int64, err error)
	usesCPU    bool
	packScope  fetch.Scope // the hosts that packs may come from

	// Tests replace the downloads of archives, and the programs. Nil means the real ones.
	open    func(ctx context.Context, url string, scope fetch.Scope) (io.ReadCloser, error)
	execute func(*exec.Cmd) ([]byte, error)
}

// NewPlan chooses PyTorch for this PC's GPU. It prefers another PC's versions, because PyTorch's version
// is part of the numerics class. It neither writes a file nor uses the network.
func NewPlan(inventory device.Inventory, preferred Versions) (Plan, error) {
	dir := Inspect().Dir
	if err := checkOwnership(dir); err != nil {
		return Plan{}, err
	}
	return choosePlan(dir, runtime.GOOS+"/"+runtime.GOARCH, inventory, preferred)
}

func choosePlan(dir, platform string, inventory device.Inventory, preferred Versions) (Plan, error) {
	system, _, _ := strings.Cut(platform, "/")
	gpu := chooseGPU(inventory.GPUs)
	target := pyinstall.Target{System: system, Vendor: gpu.Vendor, Arch: gpu.Architecture, CUDA: inventory.NVIDIA.CUDA}
	uv, isSupported := uvWheels[platform]
	hardware := cmp.Or(gpu.Model, "this PC's GPU")
	switch {
	case !isSupported:
		return Plan{}, fmt.Errorf("distorch cannot install PyTorch on %s: create a virtual environment with PyTorch 2.4 or newer in %s", platform, dir)
	case system == "windows" && gpu.Vendor == device.AMD:
		return Plan{}, fmt.Errorf("distorch cannot install PyTorch for %s: install ComfyUI for AMD GPUs on this PC, and share the GPU from its distorch tab. Or %s", hardware, pyinstall.Advice(target))
	case gpu.Fault != device.FaultNone:
		return Plan{}, fmt.Errorf("NVIDIA's driver reports a fault of this PC's GPU (%s), so distorch cannot choose a PyTorch for it: switch the PC off and on", gpu.Fault)
	case gpu.Vendor == "" && inventory.MayHideGPUs():
		return Plan{}, fmt.Errorf("distorch cannot choose a PyTorch for this PC. %s. Install the driver again, and restart the PC. If this PC has no NVIDIA GPU, uninstall the driver", inventory.NVIDIA.Problem())
	case gpu.Vendor == device.NVIDIA && !gpu.Listed && inventory.NVIDIA.Fault != device.FaultNone:
		return Plan{}, fmt.Errorf("distorch cannot choose a PyTorch for %s. %s. Restart the PC, and if that does not help, install the driver again", hardware, inventory.NVIDIA.Problem())
	case gpu.Vendor == device.NVIDIA && !gpu.Listed:
		return Plan{}, errors.New("the NVIDIA driver does not list this PC's GPU, so distorch cannot choose a PyTorch for it: install the driver, and restart the PC")
	case system == "darwin":
		hardware = "this Mac"
	case gpu.Vendor == "" && system == "windows":
		hardware = "the CPU, because no NVIDIA GPU was found. For an NVIDIA GPU, install its driver first. For an AMD or Intel GPU, install ComfyUI on this PC instead"
	case gpu.Vendor == "":
		hardware = "the CPU, because no supported GPU was found"
	}
	return Plan{
		dir: dir, hardware: hardware, uv: uv, candidates: listCandidates(target, preferred), readSpace: diskspace.Read,
		usesCPU: gpu.Vendor == "" && system != "darwin",
	}, nil
}

// chooseGPU returns the discrete GPU with the most memory, or the zero GPU. One PyTorch supports only one vendor.
// A faulty GPU is returned only if there is no other.
func chooseGPU(gpus []device.GPU) (best device.GPU) {
	rank := func(g device.GPU) int64 {
		if g.Fault != device.FaultNone {
			return -1
		}
		return int64(g.MemoryTotal)
	}
	for _, gpu := range gpus {
		isUsable := !gpu.Integrated && !gpu.Excluded && slices.Contains([]string{device.NVIDIA, device.AMD, device.Intel}, gpu.Vendor)
		if isUsable && (best.Vendor == "" || rank(gpu) > rank(best)) {
			best = gpu
		}
	}
	return best
}

// listCandidates returns the preferred build, the preferred version of the target's own build, and the
// newest version. Only the package index knows which of them exist.
func listCandidates(target pyinstall.Target, preferred Versions) (all []candidate) {
	torch, backend := splitVersion(preferred.Torch)
	kitchen, _ := splitVersion(preferred.Kitchen)
	own := pyinstall.WheelIndex(target)
	if !canRunBackend(target, backend) {
		backend = own
	}
	for _, c := range []candidate{{backend, torch, kitchen}, {backend, torch, ""}, {own, torch, kitchen}, {own, torch, ""}, {own, "", kitchen}, {own, "", ""}} {
		if !slices.Contains(all, c) {
			all = append(all, c)
		}
	}
	return all
}

func splitVersion(version string) (release, backend string) {
	if match := releaseVersion.FindStringSubmatch(version); match != nil {
		return match[1], match[2]
	}
	return "", ""
}

// canRunBackend reports whether the target's GPU and driver are known to run a CUDA build. GPUs before
// Turing need CUDA 12.6 or older, and Blackwell needs 12.8 or newer.
func canRunBackend(target pyinstall.Target, backend string) bool {
	cuda, isKnown := cudaBackends[backend]
	capability, errGPU := strconv.Atoi(strings.TrimPrefix(target.Arch, "sm_"))
	major, _, _ := strings.Cut(target.CUDA, ".")
	driver, errDriver := strconv.Atoi(major)
	return isKnown && errGPU == nil && errDriver == nil && cuda/10 <= driver &&
		(capability >= 75 || cuda <= 126) && (capability < 100 || cuda >= 128)
}

// Items describes the installation for the consent screen.
func (p Plan) Items() []string {
	first := p.candidates[0]
	torch, source := "The newest PyTorch", "pypi.org"
	if first.torch != "" {
		torch = "PyTorch " + first.torch + " (or else the newest)"
	}
	if first.backend != "" {
		source = "pytorch.org"
	}
	return []string{
		fmt.Sprintf("%s from %s, for %s", torch, source, p.hardware),
		"comfy-kitchen, NumPy and the installer uv from pypi.org",
		"Python " + pythonVersion + " from Astral, the maker of uv",
		"A build for a GPU downloads about 3 GB, and needs 11 GB of disk space or more",
		"Everything is stored in " + p.dir,
	}
}
